//! Hands the bytes in the send buffer to the code that writes them to the socket.

use super::Connection;
use crate::frame::Kind;
use crate::time::Time;

impl Connection {
    /// The next bytes to send, or an empty slice if there are none. Control frames come first. The
    /// bytes end at a frame boundary, and exceed `OUTPUT_POLL_BYTES_MAX` only for a single long
    /// frame.
    pub fn poll_output(&mut self, now: Time) -> &[u8] {
        self.now = self.now.max(now);
        if self.output.queues.bytes() > 0 {
            self.fill_output();
        }
        self.output.chunk()
    }

    fn fill_output(&mut self) {
        let mut ended = Vec::new();
        self.output
            .fill(|header, position| ended.push((header, position)));
        for (header, position) in ended {
            if header.kind == Kind::Reply as u8 {
                self.incoming
                    .complete(header.id, position, &mut self.held_locally);
            } else if header.kind == Kind::StreamEnd as u8 {
                self.note_end_written(header.id);
            }
        }
        if self.output.queues.is_empty() {
            self.put_confirm();
        }
    }

    /// Marks the bytes last returned by [`poll_output`](Self::poll_output) as sent.
    pub fn consume_output(&mut self) {
        self.output.consume();
        self.note_output_sent();
        self.respond_to_blocked();
    }

    /// The number of bytes waiting to be sent.
    #[inline]
    #[must_use]
    pub const fn output_bytes(&self) -> usize {
        self.output.bytes()
    }
}
