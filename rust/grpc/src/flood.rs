//! Ends the connection of a client that floods it with control frames (RFC 9113 section 10.5).

use h2::Reason as Http2Reason;
use ztransport_proto::error::{Error, Reason};

use crate::connection::Connection;
use crate::limits::{BYTES_PER_OVERHEAD_FRAME, OVERHEAD_FRAMES_PER_MESSAGE};

impl Connection {
    /// Passes `input` to `h2`, and fails the connection if the client floods it with control frames.
    /// The client is allowed a fixed rate of them, plus more for each call, message and byte of
    /// real traffic.
    pub(crate) fn feed(&mut self, input: &[u8]) -> Result<(), Error> {
        let (sent, received) = (&self.statistics.sent, &self.statistics.received);
        let calls = sent.replies.messages + sent.faults.messages + self.guard.cancelled;
        let messages = calls + sent.streams.messages + received.streams.messages;
        let bytes = sent.wire_bytes + received.requests.bytes + received.streams.bytes;
        let earned =
            messages * u64::from(OVERHEAD_FRAMES_PER_MESSAGE) + bytes / BYTES_PER_OVERHEAD_FRAME;
        let control = self.frames.scan(input, &mut self.pipe.buffers().input);
        for _ in 0..control {
            if !self.guard.overhead.spend(self.now, earned) {
                self.end_abruptly(Http2Reason::ENHANCE_YOUR_CALM);
                let detail = "the client sends more control frames than its calls explain";
                return Err(Error::new(Reason::Flood, detail));
            }
        }
        Ok(())
    }
}
