//! Encrypts outgoing records, counts the queued bytes, and updates the traffic key.

use std::io::{self, Write};

use rustls::Connection;

use crate::error::Error;

/// Maximum plaintext per record, in bytes (RFC 8446 section 5.1).
pub const RECORD_PLAINTEXT_BYTES_MAX: usize = 1 << 14;

/// Bytes that encryption adds to a record: header, inner content type and AEAD tag.
pub const RECORD_OVERHEAD_BYTES: usize = 5 + 1 + 16;

/// Size of an encrypted KeyUpdate, whose body is a handshake header and one byte.
const KEY_UPDATE_BYTES: usize = RECORD_OVERHEAD_BYTES + 5;

/// Size of an encrypted alert, whose body is a level and a description.
const ALERT_BYTES: usize = RECORD_OVERHEAD_BYTES + 2;

/// Counts a connection's outgoing TLS records and queued ciphertext bytes. The bytes are tracked
/// here because rustls would walk its queue to count them.
#[derive(Debug)]
pub(crate) struct Sealing {
    rekey_records: u64,
    /// Records encrypted under the current key, 0 to `rekey_records`.
    sealed_records: u64,
    /// Ciphertext bytes queued in rustls; may be off by one KeyUpdate or alert.
    queued: usize,
}

impl Sealing {
    /// Creates counters for a key update every `rekey_records` records, at least 1.
    pub(crate) fn new(rekey_records: u64) -> Self {
        Self {
            rekey_records,
            sealed_records: 0,
            queued: 0,
        }
    }

    /// Encrypts and queues all of `plain`, updating the key whenever it reaches its record limit.
    pub(crate) fn seal(
        &mut self,
        connection: &mut Connection,
        mut plain: &[u8],
    ) -> Result<(), Error> {
        while !plain.is_empty() {
            let left = self.rekey_records - self.sealed_records;
            if left == 0 {
                self.update_key(connection)?;
                continue;
            }
            let records_left = usize::try_from(left).unwrap_or(usize::MAX);
            let bytes = records_left.saturating_mul(RECORD_PLAINTEXT_BYTES_MAX);
            let (now, later) = plain.split_at(bytes.min(plain.len()));
            self.seal_under_one_key(connection, now)?;
            plain = later;
        }
        Ok(())
    }

    fn seal_under_one_key(
        &mut self,
        connection: &mut Connection,
        plain: &[u8],
    ) -> Result<(), Error> {
        let written = connection.writer().write_all(plain);
        written.map_err(Error::protocol)?;
        let records = plain.len().div_ceil(RECORD_PLAINTEXT_BYTES_MAX);
        self.sealed_records += records as u64;
        self.queued += plain.len() + records * RECORD_OVERHEAD_BYTES;
        Ok(())
    }

    fn update_key(&mut self, connection: &mut Connection) -> Result<(), Error> {
        connection.refresh_traffic_keys()?;
        self.sealed_records = 0;
        self.queued += KEY_UPDATE_BYTES;
        Ok(())
    }

    /// Queues `close_notify`.
    pub(crate) fn close(&mut self, connection: &mut Connection) {
        connection.send_close_notify();
        self.queued += ALERT_BYTES;
    }

    /// Replaces the estimate of queued ciphertext bytes with the exact count, which rustls reports
    /// after processing input.
    pub(crate) fn set_queued(&mut self, bytes: usize) {
        self.queued = bytes;
    }

    /// The estimated number of queued bytes; zero exactly when nothing is queued.
    pub(crate) fn queued(&self, connection: &Connection) -> usize {
        match connection.wants_write() {
            true => self.queued.max(1),
            false => 0,
        }
    }

    /// Makes one write of queued ciphertext to `io`.
    pub(crate) fn write_to(
        &mut self,
        connection: &mut Connection,
        io: &mut dyn Write,
    ) -> io::Result<usize> {
        let written = connection.write_tls(io)?;
        self.queued = self.queued.saturating_sub(written);
        Ok(written)
    }
}
