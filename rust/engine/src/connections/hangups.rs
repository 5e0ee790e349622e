//! Keeps new calls off a connection whose end has arrived, and has not been read yet.
//!
//! The end may wait behind unread input, or the application may have blocked its event loop while
//! it arrived. A call on such a connection would be lost, and nobody could say whether it had run.
//! So it waits as it does for any peer without a connection, until the engine has read to the end.
//!
//! The poller's reports say which connections have ended. Only a call that follows a pause, with no
//! report in between, has to ask the system.

use super::Connections;
use crate::keys::ConnectionKey;
use crate::limits::{PAUSE_NANOS_MIN, PAUSE_NANOS_PER_CONNECTION, READY_MAX};
use crate::os::{Os, Ready, Socket, Source};

impl<O: Os> Connections<O> {
    /// Marks the connections that have ended according to a report of the poller.
    #[inline]
    pub(crate) fn note_hangups(&mut self, report: &[Ready]) {
        if report.len() < READY_MAX {
            self.reactor.pause_nanos = 0;
        }
        for ready in report.iter().filter(|ready| ready.ended) {
            if let Source::Connection(slot, serial) = ready.source {
                self.note_hangup(ConnectionKey { slot, serial });
            }
        }
    }

    /// Marks the connections that have ended during a pause. Call it before choosing a connection
    /// for a call. It knows only of pauses that ended before the last clock reading.
    #[inline]
    pub(crate) fn check_hangups(&mut self) {
        if self.reactor.pause_nanos >= PAUSE_NANOS_MIN {
            self.find_hangups();
        }
    }

    /// Reads the clock for the first call of a burst. Later calls, which find output pending, read
    /// it only if the cheap coarse clock shows that the application may have paused between them.
    #[inline]
    pub(crate) fn time_burst(&mut self) {
        if self.dirty.is_empty() || self.reactor.has_clock_ticked() {
            self.reactor.read_clock();
        }
    }

    #[cold]
    fn find_hangups(&mut self) {
        let least = PAUSE_NANOS_MIN + PAUSE_NANOS_PER_CONNECTION * self.connections.len() as u64;
        if std::mem::take(&mut self.reactor.pause_nanos) < least {
            return;
        }
        let open = self.iter().filter(|conn| conn.accepts_new_calls());
        let (keys, sockets): (Vec<_>, Vec<_>) = open.map(|conn| (conn.key, &conn.socket)).unzip();
        for (key, has_ended) in keys.into_iter().zip(Socket::have_ended(&sockets)) {
            if has_ended {
                self.note_hangup(key);
            }
        }
    }

    fn note_hangup(&mut self, key: ConnectionKey) {
        if let Some(slot) = self.slot_of(key) {
            let conn = &mut self.connections[slot];
            // A socket that is still connecting reports a hang-up too.
            conn.has_hung_up = conn.is_established;
        }
    }
}
