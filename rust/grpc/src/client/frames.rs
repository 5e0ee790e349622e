//! Reads the server's SETTINGS, GOAWAY and reports of progress before `h2` gets them. It does not
//! report the arrival of SETTINGS, the limit on headers, or the reason of a GOAWAY to the calls that
//! precede it, and it skips unknown frames.

use ztransport_proto::error::{Error, Reason};
use ztransport_proto::external::GoAway;

use crate::limits::GOAWAY_BYTES_MAX;
use crate::progress::{REPORT_BYTES, REPORT_HEAD};

const HEAD_BYTES: usize = 9;
const SETTING_BYTES: usize = 6;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const MAX_HEADER_LIST_SIZE: u16 = 6;

/// An incremental scanner for the server's byte stream.
#[derive(Debug, Default)]
pub(super) struct ServerFrames {
    /// The bytes received so far of an incomplete frame header, SETTINGS entry or report.
    partial: Vec<u8>,
    /// Bytes until the next frame header.
    rest: usize,
    is_in_settings: bool,
    is_in_goaway: bool,
    is_in_report: bool,
    /// The bytes that the server has reported as received.
    pub(super) received: u64,
    /// The start of the latest GOAWAY's payload.
    goaway: Vec<u8>,
    has_begun: bool,
    /// Whether the first SETTINGS frame, which is the server's preface, is complete.
    pub(super) has_arrived: bool,
    pub(super) header_list_bytes_max: Option<u32>,
}

impl ServerFrames {
    /// Scans input. Fails if the server does not begin with SETTINGS.
    pub(super) fn scan(&mut self, mut input: &[u8]) -> Result<(), Error> {
        while !input.is_empty() {
            if self.rest == 0 {
                self.gather(&mut input, HEAD_BYTES);
                self.read_head()?;
            } else if self.is_in_settings {
                self.rest -= self.gather(&mut input, SETTING_BYTES);
                self.read_setting();
            } else if self.is_in_report {
                self.rest -= self.gather(&mut input, size_of::<u64>());
                self.read_report();
            } else {
                let skipped = self.rest.min(input.len());
                if self.is_in_goaway {
                    let kept = skipped.min(GOAWAY_BYTES_MAX - self.goaway.len());
                    self.goaway.extend_from_slice(&input[..kept]);
                }
                (self.rest, input) = (self.rest - skipped, &input[skipped..]);
            }
            self.has_arrived |= self.has_begun && self.rest == 0;
        }
        Ok(())
    }

    /// Whether the next `input` consists of whole reports.
    pub(super) fn has_only_reports(&self, input: &[u8]) -> bool {
        let (frames, rest) = input.as_chunks::<REPORT_BYTES>();
        let is_aligned = self.rest == 0 && self.partial.is_empty() && rest.is_empty();
        is_aligned && frames.iter().all(|frame| frame.starts_with(&REPORT_HEAD))
    }

    /// The server's latest GOAWAY, if it has sent one.
    pub(super) fn goaway(&self) -> Option<GoAway> {
        let (&[_, _, _, _, code @ ..], text) = self.goaway.split_first_chunk::<8>()?;
        let (code, text) = (
            h2::Reason::from(u32::from_be_bytes(code)),
            String::from_utf8_lossy(text),
        );
        // gRPC's C core sends INTERNAL_ERROR when `grpc.max_connection_idle_ms` has passed.
        let is_planned = code == h2::Reason::NO_ERROR || text == "connection idle";
        let what = match is_planned {
            true => "the server is shutting down the connection",
            false => "the server has ended the connection",
        };
        let separator = if text.is_empty() { "" } else { ": " };
        let cause = format!("{what} (GOAWAY {code:?}{separator}{text})");
        Some(GoAway { is_planned, cause })
    }

    fn gather(&mut self, input: &mut &[u8], size: usize) -> usize {
        let (taken, rest) = input.split_at(input.len().min(size - self.partial.len()));
        self.partial.extend_from_slice(taken);
        *input = rest;
        taken.len()
    }

    fn read_head(&mut self) -> Result<(), Error> {
        let [high, middle, low, kind, _, _, _, _, _] = self.partial[..] else {
            return Ok(());
        };
        self.rest = u32::from_be_bytes([0, high, middle, low]) as usize;
        // Parse only SETTINGS frames that hold a whole number of entries. `h2` refuses any others.
        self.is_in_settings = kind == SETTINGS && self.rest.is_multiple_of(SETTING_BYTES);
        if !self.has_begun && !self.is_in_settings {
            let detail = match &self.partial[..] {
                [b'H', b'T', b'T', b'P', ..] | [b'<', ..] => "it speaks HTTP/1, not gRPC",
                _ => "it speaks another protocol, not gRPC",
            };
            return Err(Error::new(Reason::NotGrpc, detail));
        }
        self.is_in_report = self.partial == REPORT_HEAD;
        self.is_in_goaway = kind == GOAWAY;
        if self.is_in_goaway {
            self.goaway.clear();
        }
        self.has_begun = true;
        self.partial.clear();
        Ok(())
    }

    fn read_report(&mut self) {
        if let Ok(count) = self.partial[..].try_into() {
            self.received = u64::from_be_bytes(count);
            self.partial.clear();
        }
    }

    fn read_setting(&mut self) {
        if let [high, low, a, b, c, d] = self.partial[..] {
            if u16::from_be_bytes([high, low]) == MAX_HEADER_LIST_SIZE {
                self.header_list_bytes_max = Some(u32::from_be_bytes([a, b, c, d]));
            }
            self.partial.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_servers_latest_max_header_list_size_is_found_however_the_input_is_split() {
        let first = b"\0\0\x0c\x04\0\0\0\0\0\0\x03\0\0\0\x64\0\x06\0\0\x20\0";
        let data = b"\0\0\x06\0\0\0\0\0\x01\0\x06\0\0\0\x01";
        let second = b"\0\0\x06\x04\0\0\0\0\0\0\x06\0\0\x10\0";
        for size in 1..first.len() {
            let mut settings = ServerFrames::default();
            for (wire, limit) in [(&first[..], 8_192), (data, 8_192), (second, 4_096)] {
                (wire.chunks(size)).for_each(|piece| settings.scan(piece).unwrap());
                assert!(settings.has_arrived);
                assert_eq!(settings.header_list_bytes_max, Some(limit));
            }
        }
    }

    #[test]
    fn the_code_and_text_of_the_latest_goaway_are_found_however_the_input_is_split() {
        let planned = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\x01\0\0\0\0";
        let calm = b"\0\0\x0d\x07\0\0\0\0\0\0\0\0\x01\0\0\0\x0bpings";
        for size in 1..planned.len() {
            let mut frames = ServerFrames::default();
            for (wire, is_planned, end) in [
                (&planned[..], true, "(GOAWAY NO_ERROR)"),
                (calm, false, "(GOAWAY ENHANCE_YOUR_CALM: pings)"),
            ] {
                (wire.chunks(size)).for_each(|piece| frames.scan(piece).unwrap());
                let goaway = frames.goaway().unwrap();
                assert!(goaway.is_planned == is_planned && goaway.cause.ends_with(end));
            }
        }
    }

    #[test]
    fn the_error_for_a_non_http2_server_says_whether_it_speaks_http1_or_something_else() {
        let detail = |wire| ServerFrames::default().scan(wire).unwrap_err().cause();
        assert!(detail(b"HTTP/1.1 400 Bad Request").contains("HTTP/1"));
        assert!(detail(b"SSH-2.0-OpenSSH").contains("another protocol"));
    }
}
