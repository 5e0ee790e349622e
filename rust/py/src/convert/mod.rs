//! Conversions of bytes, metadata and times between Python and Rust.

mod buffer;
mod keys;

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use pyo3::exceptions::PyTypeError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyDict, PyList, PyMapping, PySlice, PyString, PyTuple};
use ztransport_proto::event::Body;
use ztransport_proto::limits::SUBJECT_NAME_BYTES_MAX;
use ztransport_proto::metadata;

use self::buffer::Buffer;
use crate::errors;
use crate::unlocked::unlocked;

/// `bytes` payloads up to this size are copied into the connection's output during the call. Larger
/// ones are not copied: the engine keeps a reference to the Python object.
const BORROW_BYTES_MAX: usize = 64 * 1024;

/// Most metadata blocks fit in this size, and so need one allocation.
const METADATA_BYTES_USUAL: usize = 256;

/// A timeout of three centuries or more needs no timer, and could overflow the engine's clock.
const TIMEOUT_SECONDS_MAX: f64 = 1e10;

/// Shorter timeouts are rounded up to this: the wire format counts milliseconds, and 0 means no
/// deadline there.
const TIMEOUT_SECONDS_MIN: f64 = 0.001;

/// Error texts are cut to this many characters before they are copied. Each protocol cuts further.
const TEXT_CHARS_MAX: usize = 1 << 20;

/// Converts a bytes-like object to a message body, without copying it. Every payload takes this
/// path: `bytes` are borrowed, and another buffer is copied only once the engine has checked its
/// size and accepted the message. That buffer is stored in `held`, which the caller must drop only
/// after it has unlocked the engine.
///
/// # Errors
/// `TypeError` or `BufferError` if the object is not bytes-like.
#[inline(always)]
pub(crate) fn deferred_body<'a, 'py>(
    object: &'a Bound<'py, PyAny>,
    held: &'a mut Option<Buffer<'py>>,
) -> PyResult<Body<'a>> {
    body_under(object, None, held)
}

/// Like [`deferred_body`]. If the object is a metadata value, `key` is its name, for error messages.
#[inline(always)]
fn body_under<'a, 'py>(
    object: &'a Bound<'py, PyAny>,
    key: Option<&str>,
    held: &'a mut Option<Buffer<'py>>,
) -> PyResult<Body<'a>> {
    match object.cast::<PyBytes>() {
        Ok(bytes) => Ok(body_of_bytes(bytes)),
        Err(_) => Ok(Body::Deferred(held.insert(Buffer::of(object, key)?))),
    }
}

#[inline(always)]
pub(crate) fn body_of_bytes<'a>(bytes: &'a Bound<'_, PyBytes>) -> Body<'a> {
    let slice = bytes.as_bytes();
    if slice.len() <= BORROW_BYTES_MAX {
        return Body::Borrowed(slice);
    }
    Body::Owned(Bytes::from_owner(PyBackedBytes::from(bytes.clone())))
}

/// Encodes a mapping of `str` to bytes-like values as a metadata block; `None` gives an empty
/// block.
///
/// # Errors
/// `ConfigurationError` if a key is empty or too long, and `LimitExceeded` if a value is too long.
#[inline(always)]
pub(crate) fn metadata_block(mapping: Option<&Bound<'_, PyAny>>) -> PyResult<Vec<u8>> {
    match mapping {
        None => Ok(Vec::new()),
        Some(mapping) => metadata_of(mapping),
    }
}

#[inline(never)]
fn metadata_of(mapping: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    if let Ok(pairs) = mapping.cast_exact::<PyDict>() {
        // A copy, because a value's `__buffer__` or another thread could change the dictionary.
        return encode(pairs.copy()?.into_iter().map(Ok));
    }
    unlocked(mapping.py(), || encode_mapping(mapping))
}

fn encode_mapping(mapping: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    let Ok(pairs) = mapping.cast::<PyMapping>() else {
        let text = format!(
            "metadata must be a mapping of str to bytes, not {}",
            mapping.repr()?
        );
        return Err(PyTypeError::new_err(text));
    };
    encode_pairs(pairs.items()?.as_any())
}

/// Encodes gRPC headers as a metadata block. They are a mapping, or pairs that may repeat a name.
pub(crate) fn header_block(pairs: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    unlocked(pairs.py(), || {
        // Lists are recognised first, because the test for a mapping is slow.
        if !pairs.is_exact_instance_of::<PyList>()
            && let Ok(mapping) = pairs.cast::<PyMapping>()
        {
            return encode_pairs(mapping.items()?.as_any());
        }
        encode_pairs(pairs)
    })
}

fn encode_pairs(pairs: &Bound<'_, PyAny>) -> PyResult<Vec<u8>> {
    encode(pairs.try_iter()?.map(|pair| pair?.extract()))
}

fn encode<'py>(
    pairs: impl Iterator<Item = PyResult<(Bound<'py, PyAny>, Bound<'py, PyAny>)>>,
) -> PyResult<Vec<u8>> {
    let mut encoded = Vec::with_capacity(METADATA_BYTES_USUAL);
    for pair in pairs {
        let (name, value) = pair?;
        let Some(key) = name
            .cast::<PyString>()
            .ok()
            .and_then(|key| key.to_str().ok())
        else {
            let text = format!("the keys of metadata must be str, not {}", name.repr()?);
            return Err(PyTypeError::new_err(text));
        };
        let mut held = None;
        let value = body_under(&value, Some(key), &mut held)?;
        if u16::try_from(value.size()).is_err() {
            let text = format!(
                "metadata[{key:?}] must have at most 65,535 bytes, not {}: send large data in \
                 the payload",
                value.size()
            );
            return Err(errors::limit_exceeded(
                name.py(),
                "metadata_bytes_max",
                &text,
            ));
        }
        if !metadata::append(&mut encoded, key.as_bytes(), value.as_slice()) {
            let text = format!("the metadata key {key:?} must have 1 to 255 bytes");
            return Err(errors::configuration(name.py(), &text));
        }
    }
    Ok(encoded)
}

/// Removes the trace context from a metadata block until it has at most `bytes_max` bytes, the
/// baggage first. Tracing adds those keys to every call, so they must not make a next hop refuse it.
pub(crate) fn fit_trace_context(encoded: &mut Cow<'_, [u8]>, bytes_max: usize) {
    for name in ["baggage", "tracestate", "traceparent"] {
        if encoded.len() <= bytes_max {
            return;
        }
        let mut kept = Vec::new();
        for (key, value) in metadata::pairs(encoded).filter(|(key, _)| *key != name.as_bytes()) {
            metadata::append(&mut kept, key, value);
        }
        *encoded = Cow::Owned(kept);
    }
}

/// Decodes a metadata block into a new dictionary. Invalid UTF-8 in keys is replaced.
pub(crate) fn metadata_dict<'py>(py: Python<'py>, encoded: &[u8]) -> PyResult<Bound<'py, PyDict>> {
    let pairs = PyDict::new(py);
    for (key, value) in metadata::pairs(&ztransport_grpc::joined(encoded)) {
        pairs.set_item(keys::string(py, key), PyBytes::new(py, value))?;
    }
    Ok(pairs)
}

/// One metadata entry: its key and its value.
pub(crate) type Pair<'py> = (Bound<'py, PyString>, Bound<'py, PyBytes>);

/// Decodes a metadata block into its entries, keeping their order and repeated keys.
pub(crate) fn metadata_pairs<'py>(py: Python<'py>, encoded: &[u8]) -> Vec<Pair<'py>> {
    let pair = |(key, value)| (keys::string(py, key), PyBytes::new(py, value));
    metadata::pairs(encoded).map(pair).collect()
}

/// Decodes a metadata block into a tuple of entries, which is empty if there is no block.
pub(crate) fn metadata_tuple<'py>(
    py: Python<'py>,
    encoded: Option<&[u8]>,
) -> PyResult<Bound<'py, PyTuple>> {
    PyTuple::new(py, metadata_pairs(py, encoded.unwrap_or_default()))
}

/// Whether a handler's return value is an awaitable rather than a reply.
#[inline]
pub(crate) fn is_awaitable(result: &Bound<'_, PyAny>) -> PyResult<bool> {
    if result.is_none() || result.is_exact_instance_of::<PyBytes>() {
        return Ok(false);
    }
    result.hasattr(intern!(result.py(), "__await__"))
}

/// Closes `awaitable` if it is a coroutine, so that Python does not warn that it was never awaited.
pub(crate) fn close_coroutine(awaitable: &Bound<'_, PyAny>) {
    let py = awaitable.py();
    if awaitable.getattr(intern!(py, "cr_frame")).is_ok() {
        awaitable.call_method0(intern!(py, "close")).ok();
    }
}

/// Returns an object's reference count.
#[inline]
#[expect(
    deprecated,
    reason = "its replacement is unsafe, and `sys.getrefcount` is slower"
)]
pub(crate) fn references(object: &Bound<'_, PyAny>) -> isize {
    object.get_refcnt()
}

/// Raises `ConfigurationError` if a subject is empty or too long.
#[inline]
pub(crate) fn check_subject(py: Python<'_>, name: &str) -> PyResult<()> {
    if (1..=SUBJECT_NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    let length = name.len();
    let text = format!("a subject must have 1 to {SUBJECT_NAME_BYTES_MAX} bytes, not {length}");
    Err(errors::configuration(py, &text))
}

/// Converts a timeout in seconds to a duration of at least 1 ms; `None` if it can never pass.
#[inline]
pub(crate) fn timeout(seconds: f64) -> Option<Duration> {
    (seconds < TIMEOUT_SECONDS_MAX)
        .then(|| Duration::from_secs_f64(seconds.max(TIMEOUT_SECONDS_MIN)))
}

/// Returns Python's `slice(start, stop)`. `PySlice::new` never releases its integers.
pub(crate) fn slice(py: Python<'_>, start: usize, stop: usize) -> PyResult<Bound<'_, PyAny>> {
    py.get_type::<PySlice>().call1((start, stop))
}

/// Copies as much of an error's text as a peer could receive. Any other object, such as a caught
/// exception, is converted with `str`, and surrogates are replaced.
pub(crate) fn error_text(text: &Bound<'_, PyAny>) -> PyResult<String> {
    let text = (text.cast::<PyString>().cloned()).or_else(|_| text.str())?;
    if text.is_exact_instance_of::<PyString>() && text.len()? <= TEXT_CHARS_MAX {
        return Ok(text.to_string_lossy().into_owned());
    }
    let start = text.get_item(slice(text.py(), 0, TEXT_CHARS_MAX)?)?;
    Ok(start.str()?.to_string_lossy().into_owned())
}

/// Decodes text from a peer. The protocol requires UTF-8, but invalid bytes are replaced, not
/// rejected.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
