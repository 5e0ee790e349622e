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
/// The fewest characters in a full line of base64, as tools wrap it.
pub(crate) const BASE64_LINE_MIN: usize = 60;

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

/// What a line outside the sections holds, if it may be part of a certificate or CRL.
#[derive(Clone, Copy)]
pub(crate) enum Stray {
    /// DER or UTF-16.
    Binary,
    /// Base64 or an END line, without a BEGIN line.
    Unmarked,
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

fn is_base64(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"+/".contains(&byte)
}

/// Whether `text` may be the start of a certificate or CRL in base64, which begins with "MI".
pub(crate) fn is_base64_der(text: &[u8]) -> bool {
    text.starts_with(b"MI") && text.iter().copied().all(is_base64)
}

/// Whether `line` has a long run of base64. A fingerprint in hexadecimal or a path lacks one of the
/// kinds of character that encoded data of that length has.
fn has_long_base64(line: &[u8]) -> bool {
    let kinds = [
        u8::is_ascii_uppercase,
        u8::is_ascii_lowercase,
        u8::is_ascii_digit,
    ];
    let mut runs = line.split(|byte| !is_base64(*byte));
    runs.any(|run| run.len() >= BASE64_LINE_MIN && kinds.iter().all(|kind| run.iter().any(kind)))
}

/// Fails if a line between the sections may be part of a certificate or CRL.
pub(crate) fn check_comment(line: &[u8]) -> Result<(), Stray> {
    // Every certificate and CRL in DER has a zero byte before its signature.
    match line {
        _ if line.contains(&0) => Err(Stray::Binary),
        [b'#', ..] => Ok(()),
        _ if line.starts_with(END.as_bytes()) => Err(Stray::Unmarked),
        _ if has_long_base64(line) => Err(Stray::Unmarked),
        _ => Ok(()),
    }
}

/// Removes the string terminator that a program in C may have written. Further zeros stay, because
/// they may have overwritten a section.
pub(crate) fn without_terminator(bytes: &[u8]) -> &[u8] {
    bytes.strip_suffix(b"\0").unwrap_or(bytes)
}

/// Finds the first line between the sections that is no comment, and returns its number from 1.
pub(crate) fn first_stray(bytes: &[u8]) -> Option<(usize, Stray)> {
    let lines = || {
        parts(without_terminator(bytes)).filter_map(|part| match part {
            Ok(Part::Text(line)) => Some(line),
            _ => None,
        })
    };
    let stray = lines().find_map(|line| check_comment(line).err())?;
    // Binary data may have line breaks before its first zero, but begins with other control bytes.
    let is_binary = |line: &[u8]| line.iter().any(|byte| *byte < b'\t');
    let line = lines().find(|line| is_binary(line) || check_comment(line).is_err())?;
    // The line is a slice of `bytes`, so its address gives its offset.
    let start = line.as_ptr().addr() - bytes.as_ptr().addr();
    let ends_line = |pair: &&[u8]| matches!(pair, [b'\n' | b'\r', _]) && *pair != b"\r\n";
    let lines_before = bytes[..=start].windows(2).filter(ends_line).count();
    Some((lines_before + 1, stray))
}

/// Whether there is a comment with `#`, and every other line is such a comment or blank.
pub(crate) fn has_only_comments(bytes: &[u8]) -> bool {
    let mut has_comment = false;
    for part in parts(without_terminator(bytes)) {
        match part {
            Ok(Part::Text([])) => {}
            Ok(Part::Text(line @ [b'#', ..])) if check_comment(line).is_ok() => has_comment = true,
            _ => return false,
        }
    }
    has_comment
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
    let mut after_end: Option<&[u8]> = None;
    std::iter::from_fn(move || {
        let line = after_end.take().or_else(|| lines.next())?;
        // Concatenated files can have a byte order mark at the start of any section.
        let line = (line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line)).trim_ascii();
        Some(begin_label(line).and_then(|label| match label {
            Some(label) => section(label, &mut lines).map(|(section, rest)| {
                after_end = (!rest.is_empty()).then_some(rest);
                Part::Section(section)
            }),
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

/// Parses a section, and also returns the rest of its END line, where appended bytes land if the
/// file had no final line break.
fn section<'a>(
    label: &str,
    lines: &mut impl Iterator<Item = &'a [u8]>,
) -> Result<(Section, &'a [u8]), &'static str> {
    let end = format!("{END}{label}{DASHES}");
    let (mut body, mut is_encrypted) = (Vec::new(), false);
    for line in lines.map(<[u8]>::trim_ascii) {
        if let Some(rest) = line.strip_prefix(end.as_bytes()) {
            if rest.starts_with(DASHES.as_bytes()) {
                return Err(JOINED);
            }
            let section = Section {
                label: label.to_owned(),
                is_encrypted,
                der: decode(&body)?,
            };
            return Ok((section, rest));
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
