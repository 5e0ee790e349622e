//! Leaving a stream: its reader goes away without acknowledging all that it has read (W-101).
//!
//! A reset would do that too, but it also tells the peer to give up the work that the stream has
//! caused.

use super::Connection;
use crate::error::Error;
use crate::event::Event;
use crate::frame::{Header, Kind, LEAVE};
use crate::hello::STREAM_LEAVE;

impl Connection {
    /// Makes the acknowledged count of a finished stream final, so that the stream can close with
    /// the rest unacknowledged. Returns `false`, and does nothing, if the peer would not understand
    /// that, or if the stream is not open and finished.
    pub fn stream_leave(&mut self, id: u64) -> bool {
        let is_understood = self.peer.capabilities & STREAM_LEAVE != 0 && !self.is_closed();
        let may_leave = (self.streams.get_mut(id))
            .is_some_and(|stream| stream.finished && !stream.reset_sent && !stream.left);
        if !is_understood || !may_leave {
            return false;
        }
        self.flush_credit_stream(id);
        if let Some(stream) = self.streams.get_mut(id) {
            stream.left = true;
            let header = Header {
                kind: LEAVE,
                ..Header::new(Kind::Ping, 0, 0, id)
            };
            // As a control frame, it precedes any STREAM_OPEN that reuses the slot.
            self.output.put_control(header, &[]);
            self.settle_stream(id);
        }
        true
    }

    /// Handles LEAVE. It may overtake the peer's last messages, so its event follows their end.
    pub(super) fn handle_leave(&mut self, id: u64, events: &mut Vec<Event>) -> Result<(), Error> {
        let Some(stream) = self.streams.get_mut(id) else {
            return self.handle_late_frame(id);
        };
        if std::mem::replace(&mut stream.peer_left, true) {
            return self.charge_overhead();
        }
        if stream.peer_ended && !stream.reset_sent {
            events.push(Event::StreamLeft { id });
        }
        events.extend(self.unwatch_sink(id));
        self.settle_stream(id);
        Ok(())
    }
}
