//! Reads the server's SETTINGS before `h2` gets them, because `h2` does not report their arrival or
//! the limit on headers.

use ztransport_proto::error::{Error, Reason};

const HEAD_BYTES: usize = 9;
const SETTING_BYTES: usize = 6;
const SETTINGS: u8 = 4;
const MAX_HEADER_LIST_SIZE: u16 = 6;

/// An incremental scanner for the SETTINGS frames in the server's byte stream.
#[derive(Debug, Default)]
pub(super) struct ServerSettings {
    /// The bytes received so far of an incomplete frame header or SETTINGS entry.
    partial: Vec<u8>,
    /// Bytes until the next frame header.
    rest: usize,
    is_in_settings: bool,
    has_begun: bool,
    /// Whether the first SETTINGS frame, which is the server's preface, is complete.
    pub(super) has_arrived: bool,
    pub(super) header_list_bytes_max: Option<u32>,
}

impl ServerSettings {
    /// Scans input. Fails if the server does not begin with SETTINGS.
    pub(super) fn scan(&mut self, mut input: &[u8]) -> Result<(), Error> {
        while !input.is_empty() {
            if self.rest == 0 {
                self.gather(&mut input, HEAD_BYTES);
                self.read_head()?;
            } else if self.is_in_settings {
                self.rest -= self.gather(&mut input, SETTING_BYTES);
                self.read_setting();
            } else {
                let skipped = self.rest.min(input.len());
                (self.rest, input) = (self.rest - skipped, &input[skipped..]);
            }
            self.has_arrived |= self.has_begun && self.rest == 0;
        }
        Ok(())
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
        self.has_begun = true;
        self.partial.clear();
        Ok(())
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
            let mut settings = ServerSettings::default();
            for (wire, limit) in [(&first[..], 8_192), (data, 8_192), (second, 4_096)] {
                (wire.chunks(size)).for_each(|piece| settings.scan(piece).unwrap());
                assert!(settings.has_arrived);
                assert_eq!(settings.header_list_bytes_max, Some(limit));
            }
        }
    }

    #[test]
    fn the_error_for_a_non_http2_server_says_whether_it_speaks_http1_or_something_else() {
        let detail = |wire| ServerSettings::default().scan(wire).unwrap_err().cause();
        assert!(detail(b"HTTP/1.1 400 Bad Request").contains("HTTP/1"));
        assert!(detail(b"SSH-2.0-OpenSSH").contains("another protocol"));
    }
}
