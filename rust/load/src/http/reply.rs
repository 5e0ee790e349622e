//! Finds the status and the end of an HTTP/1.1 reply (RFC 9112 section 6.3), without I/O.
//!
//! A body is counted, not stored. The fuzz target `http_reply` includes this file, so it must not
//! use the rest of the crate.

use std::mem::{self, MaybeUninit};

use httparse::{Header, ParserConfig, Response, Status};

/// The limit on a reply's head together with its interim (1xx) replies, and also on a chunk's size
/// line and on the trailers.
pub(crate) const HEAD_BYTES_MAX: usize = 64 << 10;
/// The limit on the header fields of a head, or of the trailers.
const FIELDS_MAX: usize = 256;
/// The limit on a body, without the framing of its chunks.
pub(crate) const BODY_BYTES_MAX: u64 = 256 << 20;

/// How far a reply has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    Partial,
    /// `is_reusable` is whether the connection may carry another request.
    Complete {
        is_reusable: bool,
    },
}

/// The part of a reply that comes next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Part {
    #[default]
    Head,
    Body {
        left: u64,
    },
    BodyUntilClose,
    ChunkSize,
    Chunk {
        left: u64,
    },
    ChunkEnd,
    Trailers,
    End,
}

/// The state of one reply. An error is a message for the user, after which the state is useless.
#[derive(Debug, Default)]
pub(crate) struct Reply {
    pub(crate) status: u16,
    /// The reason phrase and a redirect's target. It stays empty for 2xx.
    pub(crate) reason: String,
    pub(crate) body_bytes: u64,
    is_to_head: bool,
    is_reusable: bool,
    part: Part,
    interim_bytes: usize,
    /// The start of a part that can only be parsed whole.
    unparsed: Vec<u8>,
}

impl Reply {
    /// A reply to HEAD has no body, whatever its headers say.
    pub(crate) fn new(is_to_head: bool) -> Reply {
        Reply {
            is_to_head,
            ..Reply::default()
        }
    }

    pub(crate) fn has_begun(&self) -> bool {
        self.status != 0 || !self.unparsed.is_empty()
    }

    pub(crate) fn progress(&self) -> Progress {
        match self.part {
            Part::End => Progress::Complete {
                is_reusable: self.is_reusable,
            },
            _ => Progress::Partial,
        }
    }

    /// Handles the end of the connection, which completes a body without a stated length.
    pub(crate) fn handle_close(&mut self) {
        self.is_reusable = false;
        if self.part == Part::BodyUntilClose {
            self.part = Part::End;
        }
    }

    pub(crate) fn handle_input(&mut self, input: &[u8]) -> Result<(), String> {
        let mut joined = mem::take(&mut self.unparsed);
        let mut rest = input;
        if !joined.is_empty() {
            joined.extend_from_slice(input);
            rest = &joined;
        }
        while !rest.is_empty() {
            let Some(used) = self.parse_part(rest)? else {
                self.unparsed = rest.to_vec();
                break;
            };
            rest = &rest[used..];
        }
        Ok(())
    }

    /// Returns how many bytes of `input` belong to the next part; `None` if more must arrive first.
    fn parse_part(&mut self, input: &[u8]) -> Result<Option<usize>, String> {
        let (limit, name) = match self.part {
            Part::Body { left } => return Ok(Some(self.skip_body(left, input.len()))),
            Part::Chunk { left } => return Ok(Some(self.skip_chunk(left, input.len()))),
            Part::BodyUntilClose => {
                self.count_body(input.len() as u64)?;
                return Ok(Some(input.len()));
            }
            Part::End => {
                // The next reply could not be told from these surplus bytes.
                self.is_reusable = false;
                return Ok(Some(input.len()));
            }
            Part::ChunkEnd => return self.parse_chunk_end(input),
            Part::Head => (HEAD_BYTES_MAX - self.interim_bytes, "head"),
            Part::ChunkSize => (HEAD_BYTES_MAX, "line before a chunk"),
            Part::Trailers => (HEAD_BYTES_MAX, "trailer section"),
        };
        let allowed = &input[..input.len().min(limit)];
        let used = match self.part {
            Part::Head => self.parse_head(allowed)?,
            Part::ChunkSize => self.parse_chunk_size(allowed)?,
            _ => self.parse_trailers(allowed)?,
        };
        if used.is_none() && input.len() >= limit {
            let kib = HEAD_BYTES_MAX >> 10;
            return Err(format!("the reply's {name} is longer than {kib} KiB"));
        }
        Ok(used)
    }

    fn skip_body(&mut self, left: u64, available: usize) -> usize {
        let used = left.min(available as u64);
        self.part = match left - used {
            0 => Part::End,
            left => Part::Body { left },
        };
        used as usize
    }

    fn skip_chunk(&mut self, left: u64, available: usize) -> usize {
        let used = left.min(available as u64);
        self.part = match left - used {
            0 => Part::ChunkEnd,
            left => Part::Chunk { left },
        };
        used as usize
    }

    /// Adds bytes as soon as they are announced, so that a body over the limit fails at once.
    fn count_body(&mut self, bytes: u64) -> Result<(), String> {
        self.body_bytes = self.body_bytes.saturating_add(bytes);
        if self.body_bytes > BODY_BYTES_MAX {
            let mib = BODY_BYTES_MAX >> 20;
            return Err(format!("the reply's body is larger than {mib} MiB"));
        }
        Ok(())
    }

    fn parse_head(&mut self, input: &[u8]) -> Result<Option<usize>, String> {
        let mut fields = [const { MaybeUninit::uninit() }; FIELDS_MAX];
        let mut head = Response::new(&mut []);
        let parsed = ParserConfig::default().parse_response_with_uninit_headers(
            &mut head,
            input,
            &mut fields,
        );
        let Status::Complete(used) = parsed.map_err(malformed)? else {
            return Ok(None);
        };
        self.status = head.code.unwrap_or(0);
        match self.status {
            101 => return Err(malformed("it switches to another protocol")),
            100..=199 => self.interim_bytes += used,
            200..=599 => self.begin_body(&head)?,
            status => return Err(malformed(format_args!("its status is {status}"))),
        }
        Ok(Some(used))
    }

    fn begin_body(&mut self, head: &Response<'_, '_>) -> Result<(), String> {
        let has_option = |option: &[u8]| {
            elements(head.headers, "connection").any(|found| found.eq_ignore_ascii_case(option))
        };
        let is_persistent = head.version == Some(1) || has_option(b"keep-alive");
        self.is_reusable = is_persistent && !has_option(b"close");
        if self.status >= 300 {
            self.reason = reason(head);
        }
        self.part = if self.is_to_head || matches!(self.status, 204 | 304) {
            Part::End
        } else if let Some(coding) = elements(head.headers, "transfer-encoding").last() {
            match coding.eq_ignore_ascii_case(b"chunked") {
                true => Part::ChunkSize,
                false => Part::BodyUntilClose,
            }
        } else {
            match content_length(head.headers)? {
                None => Part::BodyUntilClose,
                Some(0) => Part::End,
                Some(left) => {
                    self.count_body(left)?;
                    Part::Body { left }
                }
            }
        };
        Ok(())
    }

    fn parse_chunk_size(&mut self, input: &[u8]) -> Result<Option<usize>, String> {
        // httparse reads a line without digits as the last chunk.
        if !input.first().is_some_and(u8::is_ascii_hexdigit) {
            return Err(malformed("a chunk has no size"));
        }
        let Status::Complete((used, size)) =
            httparse::parse_chunk_size(input).map_err(malformed)?
        else {
            return Ok(None);
        };
        self.count_body(size)?;
        self.part = match size {
            0 => Part::Trailers,
            left => Part::Chunk { left },
        };
        Ok(Some(used))
    }

    fn parse_chunk_end(&mut self, input: &[u8]) -> Result<Option<usize>, String> {
        match input {
            [b'\r'] => Ok(None),
            [b'\r', b'\n', ..] => {
                self.part = Part::ChunkSize;
                Ok(Some(2))
            }
            _ => Err(malformed("a chunk is longer than its size")),
        }
    }

    fn parse_trailers(&mut self, input: &[u8]) -> Result<Option<usize>, String> {
        let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
        let parsed = httparse::parse_headers(input, &mut fields);
        let Status::Complete((used, _)) = parsed.map_err(malformed)? else {
            return Ok(None);
        };
        self.part = Part::End;
        Ok(Some(used))
    }
}

/// The values of all header fields with this name.
fn values<'a>(fields: &'a [Header<'a>], name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let named = fields
        .iter()
        .filter(move |field| field.name.eq_ignore_ascii_case(name));
    named.map(|field| field.value)
}

/// The elements of a header that is a list, which may be spread over several fields.
fn elements<'a>(fields: &'a [Header<'a>], name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let parts = values(fields, name).flat_map(|value| value.split(|&byte| byte == b','));
    parts.map(<[u8]>::trim_ascii)
}

fn content_length(fields: &[Header<'_>]) -> Result<Option<u64>, String> {
    let mut lengths = elements(fields, "content-length");
    let Some(first) = lengths.next() else {
        return Ok(None);
    };
    let is_valid = first.iter().all(u8::is_ascii_digit) && lengths.all(|other| other == first);
    match String::from_utf8_lossy(first).parse() {
        Ok(length) if is_valid => Ok(Some(length)),
        _ => Err(malformed("its Content-Length is not one number")),
    }
}

fn reason(head: &Response<'_, '_>) -> String {
    let phrase = head.reason.unwrap_or_default();
    match values(head.headers, "location").next() {
        Some(target) => format!("{phrase}, to {}", String::from_utf8_lossy(target)),
        None => phrase.to_owned(),
    }
}

fn malformed(why: impl std::fmt::Display) -> String {
    format!("the reply is not HTTP/1.1: {why}")
}
