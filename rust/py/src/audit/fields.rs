//! Encodes the fields of a call's audit line as JSON.

use std::io::Write;

use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyInt, PyList, PyString};

/// Strings are truncated to this many characters, because many of them come from clients.
const TEXT_LENGTH_MAX: usize = 512;

/// The deepest nesting of lists and dictionaries that is encoded here. Deeper values go to Python's
/// `json.dumps`, which detects cycles.
const DEPTH_MAX: usize = 8;

/// The prefix of Zeebe's gateway methods. The log omits it, as the access rules do.
const ZEEBE: &str = "gateway_protocol.Gateway/";

/// A buffer of JSON object members (`,"name":value`), escaped to ASCII. Each starts with a comma.
struct Members(Vec<u8>);

impl Members {
    /// Writes `,"name":`. The name must not need escaping.
    #[inline]
    fn name(&mut self, name: &str) -> &mut Self {
        for part in [",\"", name, "\":"] {
            self.0.extend_from_slice(part.as_bytes());
        }
        self
    }

    fn text(&mut self, text: &str) {
        let is_plain = |byte| matches!(byte, b' '..=b'~') && byte != b'"' && byte != b'\\';
        self.0.push(b'"');
        if text.len() <= TEXT_LENGTH_MAX && text.bytes().all(is_plain) {
            self.0.extend_from_slice(text.as_bytes());
        } else {
            for character in text.chars().take(TEXT_LENGTH_MAX) {
                match u8::try_from(character) {
                    Ok(byte) if is_plain(byte) => self.0.push(byte),
                    Ok(byte @ (b'"' | b'\\')) => self.0.extend([b'\\', byte]),
                    _ => self.escape(character),
                }
            }
        }
        self.0.push(b'"');
    }

    fn escape(&mut self, character: char) {
        for unit in character.encode_utf16(&mut [0; 2]) {
            // Writing to a vector cannot fail.
            let _ = write!(self.0, "\\u{unit:04x}");
        }
    }

    fn value(&mut self, value: &Bound<'_, PyAny>, depth: usize) -> PyResult<()> {
        if let Ok(text) = value.cast::<PyString>() {
            self.text(&text.to_string_lossy());
        } else if let Some(number) = whole_number(value) {
            write!(self.0, "{number}")?;
        } else if let (Ok(items), true) = (value.cast::<PyList>(), depth < DEPTH_MAX) {
            let start = self.0.len();
            for item in items {
                self.0.push(b',');
                self.value(&item, depth + 1)?;
            }
            self.enclose(start, *b"[]");
        } else if let (Ok(items), true) = (value.cast::<PyDict>(), depth < DEPTH_MAX) {
            let start = self.0.len();
            self.all(items, depth + 1)?;
            self.enclose(start, *b"{}");
        } else {
            let json = value.py().import("json")?.call_method1("dumps", (value,))?;
            self.0.extend(json.cast::<PyString>()?.to_str()?.bytes());
        }
        Ok(())
    }

    /// Wraps the comma-prefixed items written since `start` in brackets. The opening bracket
    /// replaces the first comma.
    fn enclose(&mut self, start: usize, [open, close]: [u8; 2]) {
        match self.0.get_mut(start) {
            Some(comma) => *comma = open,
            None => self.0.push(open),
        }
        self.0.push(close);
    }

    fn all(&mut self, values: &Bound<'_, PyDict>, depth: usize) -> PyResult<()> {
        for (name, value) in values {
            self.0.push(b',');
            match name.cast::<PyString>() {
                Ok(name) => self.text(&name.to_string_lossy()),
                Err(_) => self.text(&name.str()?.to_string_lossy()),
            }
            self.0.push(b':');
            self.value(&value, depth)?;
        }
        Ok(())
    }

    fn capitals(&mut self, word: &Bound<'_, PyAny>) -> PyResult<()> {
        let start = self.0.len();
        self.value(word, 0)?;
        // A word that contains escapes is not converted to upper case, because that would turn `\u`
        // into `\U`, which is not valid JSON.
        if !self.0[start..].contains(&b'\\') && word.is_instance_of::<PyString>() {
            self.0[start..].make_ascii_uppercase();
        }
        Ok(())
    }

    fn caller(&mut self, caller: &Bound<'_, PyAny>) -> PyResult<()> {
        let py = caller.py();
        let name = caller.getattr(intern!(py, "name"))?;
        self.name("actor").value(&name, 0)?;
        let kind = caller.getattr(intern!(py, "kind"))?;
        self.name("actor_type").capitals(&kind)?;
        let proof = caller.getattr(intern!(py, "proof"))?;
        self.name("proof").capitals(&proof)?;
        let source = caller.getattr(intern!(py, "source"))?;
        if source.is_truthy()? {
            self.name("source").capitals(&source)?;
        }
        for name in [
            intern!(py, "issuer"),
            intern!(py, "subject"),
            intern!(py, "client"),
        ] {
            let value = caller.getattr(name)?;
            if value.is_truthy()? {
                self.name(name.to_str()?).value(&value, 0)?;
            }
        }
        Ok(())
    }
}

fn whole_number(value: &Bound<'_, PyAny>) -> Option<i64> {
    value.cast_exact::<PyInt>().ok()?.extract().ok()
}

/// Return the fields of a call's audit line as JSON object members, each after a comma.
///
/// They are the caller, the operation, its outcome, ``details`` and the peer's address. ``first``
/// is the number of the call's first line, or 0.
#[pyfunction]
pub(crate) fn audit_fields<'py>(
    call: &Bound<'py, PyAny>,
    result: &str,
    status: &str,
    first: u64,
    details: &Bound<'py, PyDict>,
) -> PyResult<Bound<'py, PyBytes>> {
    let (py, mut line) = (call.py(), Members(Vec::with_capacity(512)));
    line.caller(&call.getattr(intern!(py, "caller"))?)?;
    let method = call.getattr(intern!(py, "method"))?;
    let method = method.cast::<PyString>()?.to_string_lossy();
    let operation = method.strip_prefix(ZEEBE).unwrap_or(&method);
    line.name("operation").text(operation);
    let resource = call.getattr(intern!(py, "resource"))?;
    line.name("resource").value(&resource, 0)?;
    line.name("result").text(result);
    line.name("status").text(status);
    if first > 0 {
        write!(line.name("call").0, "{first}")?;
    }
    line.all(details, 0)?;
    let peer = call.getattr(intern!(py, "peer"))?;
    match peer.getattr(intern!(py, "address"))? {
        address if address.is_none() => line.name("peer").text(""),
        address => line.name("peer").value(&address, 0)?,
    }
    Ok(PyBytes::new(py, &line.0))
}
