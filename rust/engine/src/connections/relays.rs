//! Passes the credit of a forwarded stream from its next hop back to its sender (W-104).
//!
//! If the sender got credit as soon as a message was forwarded, a reader that pauses would have one
//! window in its own buffer, and a second one here. Instead, one window covers both hops, and what
//! the reader has no space for stays with the sender.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use ztransport_proto::Connection;

use super::Connections;
use crate::keys::ConnectionKey;
use crate::os::Os;

/// A stream's connection, and its id there.
type Stream = (ConnectionKey, u64);

/// The forwarded streams whose credit is withheld.
#[derive(Default)]
pub(super) struct Relays {
    by_source: BTreeMap<Stream, Relay>,
    /// Pairs of a sink and a source. A sink may have several sources.
    by_sink: BTreeSet<(Stream, Stream)>,
}

struct Relay {
    sink: Stream,
    /// The offsets of the source's uncredited bytes in the sink, oldest first. Other senders' bytes
    /// may lie between them.
    runs: VecDeque<Range<u64>>,
}

impl Relay {
    fn push(&mut self, run: Range<u64>) {
        match self.runs.back_mut() {
            Some(last) if last.end == run.start => last.end = run.end,
            _ => self.runs.push_back(run),
        }
    }

    /// Removes the bytes below the sink's offset `credited`, and returns their number.
    fn take_below(&mut self, credited: u64) -> u64 {
        let mut bytes = 0;
        while let Some(run) = self.runs.front_mut().filter(|run| run.start < credited) {
            let end = run.end.min(credited);
            bytes += end - run.start;
            run.start = end;
            if run.is_empty() {
                self.runs.pop_front();
            }
        }
        bytes
    }
}

impl<O: Os> Connections<O> {
    /// Withholds the source's credit for the last `bytes` that were sent on the sink, until the
    /// sink's reader returns them. Returns `false`, and does nothing, unless both are ZT/1 streams,
    /// that credit can still come, and the source's connection can spare it.
    pub(crate) fn withhold_forwarded(&mut self, source: Stream, sink: Stream, bytes: u64) -> bool {
        let Some(sent) = self.uncredited_bytes(sink).map(|offsets| offsets.end) else {
            return false;
        };
        if bytes == 0 || self.with_zt(source, |codec, _| codec.may_withhold()) != Some(true) {
            return false;
        }
        let relay = self.relays.by_source.entry(source).or_insert_with(|| {
            self.relays.by_sink.insert((sink, source));
            let runs = VecDeque::new();
            Relay { sink, runs }
        });
        debug_assert_eq!(relay.sink, sink, "the former sink's credit was released");
        relay.push(sent.saturating_sub(bytes)..sent);
        self.watch_relay(source, sink);
        true
    }

    /// Returns all withheld credit to a source that is no longer forwarded.
    pub(crate) fn release_forwarded(&mut self, source: Stream) {
        self.release_below(source, u64::MAX);
    }

    /// Handles `Event::RelayChanged` for a stream, which may be both a source and a sink.
    pub(crate) fn update_relays(&mut self, stream: Stream) {
        self.pass_credit(stream);
        for source in self.sources_of(stream.0, stream.1..stream.1 + 1) {
            self.pass_credit(source);
        }
    }

    /// Returns the credit that was withheld for the sinks of a connection that has ended.
    pub(crate) fn end_relays(&mut self, connection: ConnectionKey) {
        for source in self.sources_of(connection, 0..u64::MAX) {
            self.pass_credit(source);
        }
    }

    fn sources_of(&self, on: ConnectionKey, sink_ids: Range<u64>) -> Vec<Stream> {
        let first_pair = |id| ((on, id), Stream::default());
        let pairs =
            (self.relays.by_sink).range(first_pair(sink_ids.start)..first_pair(sink_ids.end));
        pairs.map(|&(_, source)| source).collect()
    }

    /// Returns to a source what its sink has credited, or everything if the sink has ended.
    fn pass_credit(&mut self, source: Stream) {
        let Some(sink) = self.relays.by_source.get(&source).map(|relay| relay.sink) else {
            return;
        };
        let uncredited = self.uncredited_bytes(sink);
        self.release_below(source, uncredited.map_or(u64::MAX, |offsets| offsets.start));
        if self.relays.by_source.contains_key(&source) {
            self.watch_relay(source, sink);
        } else {
            // A reader counts as waiting only once all its bytes are credited.
            self.with_zt(source, Connection::await_stream);
        }
    }

    fn release_below(&mut self, source: Stream, credited: u64) {
        let Some(relay) = self.relays.by_source.get_mut(&source) else {
            return;
        };
        let bytes = relay.take_below(credited);
        if relay.runs.is_empty() {
            self.relays.by_sink.remove(&(relay.sink, source));
            self.relays.by_source.remove(&source);
        }
        if bytes > 0 {
            self.with_zt(source, |codec, id| codec.release_stream(id, 0, bytes));
        }
    }

    fn watch_relay(&mut self, source: Stream, sink: Stream) {
        match self.with_zt(source, Connection::watch_source).flatten() {
            Some(wait) => drop(self.with_zt(sink, |codec, id| codec.watch_sink(id, wait))),
            None => self.release_forwarded(source),
        }
    }

    fn uncredited_bytes(&mut self, sink: Stream) -> Option<Range<u64>> {
        self.with_zt(sink, Connection::uncredited_bytes)?
    }

    /// Runs `act` for a stream; `None` if its connection has ended or has another protocol.
    fn with_zt<T>(
        &mut self,
        (on, id): Stream,
        act: impl FnOnce(&mut Connection, u64) -> T,
    ) -> Option<T> {
        let command = self.command(on, |codec, _| Ok(codec.zt().map(|codec| act(codec, id))));
        command.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_gets_credit_only_for_its_own_bytes_in_a_shared_sink() {
        let mut relay = Relay {
            sink: Stream::default(),
            runs: VecDeque::new(),
        };
        for run in [0..10, 10..30, 50..60] {
            relay.push(run);
        }
        let taken = [0, 10, 40, 50, 60, 70].map(|credited| relay.take_below(credited));
        assert_eq!(taken, [0, 10, 20, 0, 10, 0]);
        assert!(relay.runs.is_empty());
    }
}
