//! PEM (RFC 7468), and the older headers of encrypted keys (RFC 1421).
//!
//! This parser exists because keys must be decoded into memory that is wiped, and because unusable
//! labels must be recognized to explain the error. Errors never quote the input, which may be a
//! key.

use base64ct::{Base64, Encoding};
use x509_cert::der::asn1::AnyRef;
use x509_cert::der::{Decode, Tag, Tagged};
use zeroize::Zeroizing;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

pub(crate) const UTF16: &str =
    "is text in UTF-16, as Windows PowerShell writes it; save it as UTF-8";
const JOINED: &str = "lacks a line break after a PEM END line, as when files without a final one \
     are joined; add it";

/// A piece of a PEM file.
pub(crate) enum Part<'a> {
    Section(Section),
    /// A line outside the sections, without the spaces around it.
    Text(&'a [u8]),
}

/// One PEM section, from its BEGIN line to its END line.
pub(crate) struct Section {
    pub(crate) label: String,
    /// Whether the section's headers declare legacy RFC 1421 encryption.
    pub(crate) is_encrypted: bool,
    pub(crate) der: Zeroizing<Vec<u8>>,
}

/// Whether `bytes` look like PEM, not DER. A name in DER may contain dashes too.
pub(crate) fn is_pem(bytes: &[u8]) -> bool {
    let mut windows = bytes.windows(DASHES.len());
    windows.any(|window| window == DASHES.as_bytes())
        && !AnyRef::from_der(bytes).is_ok_and(|whole| whole.tag() == Tag::Sequence)
}

/// Whether `bytes` have PEM in UTF-16, of either byte order.
pub(crate) fn is_utf16(bytes: &[u8]) -> bool {
    let marker = b"-\0B\0E\0G\0I\0N\0";
    bytes.windows(marker.len()).any(|window| window == marker)
}

/// Whether `line` is the END line of a section.
pub(crate) fn is_end(line: &[u8]) -> bool {
    line.starts_with(END.as_bytes())
}

/// Parses all sections, in order. Text between them is ignored.
pub(crate) fn sections(bytes: &[u8]) -> Result<Vec<Section>, &'static str> {
    let mut sections = Vec::new();
    for part in parts(bytes) {
        if let Part::Section(section) = part? {
            sections.push(section);
        }
    }
    Ok(sections)
}

/// Parses the sections and the lines between them, in order.
pub(crate) fn parts(bytes: &[u8]) -> impl Iterator<Item = Result<Part<'_>, &'static str>> {
    let mut lines = bytes.split(|byte| matches!(byte, b'\n' | b'\r'));
    std::iter::from_fn(move || {
        let line = lines.next()?;
        // Concatenated files can have a byte order mark at the start of any section.
        let line = (line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line)).trim_ascii();
        Some(begin_label(line).and_then(|label| match label {
            Some(label) => section(label, &mut lines).map(Part::Section),
            None => Ok(Part::Text(line)),
        }))
    })
}

fn begin_label(line: &[u8]) -> Result<Option<&str>, &'static str> {
    let Ok(line) = std::str::from_utf8(line) else {
        return Ok(None);
    };
    let Some(rest) = line.strip_prefix(BEGIN) else {
        return Ok(None);
    };
    let label = rest.strip_suffix(DASHES);
    let label = label.ok_or("holds a broken PEM BEGIN line")?;
    Ok(Some(label))
}

fn section<'a>(
    label: &str,
    lines: &mut impl Iterator<Item = &'a [u8]>,
) -> Result<Section, &'static str> {
    let end = format!("{END}{label}{DASHES}");
    let (mut body, mut is_encrypted) = (Vec::new(), false);
    for line in lines.map(<[u8]>::trim_ascii) {
        if line == end.as_bytes() {
            return Ok(Section {
                label: label.to_owned(),
                is_encrypted,
                der: decode(&body)?,
            });
        }
        if line.starts_with(end.as_bytes()) {
            return Err(JOINED);
        }
        if line.starts_with(DASHES.as_bytes()) {
            break;
        }
        match line.contains(&b':') {
            true => is_encrypted |= line.ends_with(b"ENCRYPTED"),
            false => body.push(line),
        }
    }
    Err("holds a PEM section without its END line")
}

/// Decodes base64 lines. The buffers are allocated at full size, because reallocation would leave
/// copies of a key that are not zeroized.
fn decode(lines: &[&[u8]]) -> Result<Zeroizing<Vec<u8>>, &'static str> {
    let mut text = Zeroizing::new(Vec::with_capacity(lines.iter().map(|l| l.len()).sum()));
    lines.iter().for_each(|line| text.extend_from_slice(line));
    let mut der = Zeroizing::new(vec![0; text.len() / 4 * 3 + 3]);
    let length = Base64::decode(&text[..], &mut der)
        .map_err(|_| "holds a PEM section that is not base64")?
        .len();
    der.truncate(length);
    Ok(der)
}
