//! Builds the bodies of anti-entropy responses.

use crate::limits::{HEADER_BYTES, SYNC_DATAGRAMS_MAX, TAG_BYTES};
use crate::member::Record;
use crate::wire::{Message, State, Summaries, Summary};

/// Packs members into the datagram bodies of one response. Each body starts with [`Message::Part`].
pub(super) struct Parts {
    limit: usize,
    bodies: Vec<Vec<u8>>,
    body: Vec<u8>,
    /// The encoded member states (summaries) that will be appended to the current datagram body.
    summaries: Vec<u8>,
    truncated: bool,
}

/// Bytes reserved in each datagram body for the type and length fields of its `Summaries` message.
const SUMMARIES_HEAD: usize = 4;
const SUMMARY_BYTES_MAX: usize = 19;

impl Parts {
    pub(super) const fn new(datagram_bytes_max: usize) -> Self {
        Self {
            limit: datagram_bytes_max - HEADER_BYTES - TAG_BYTES,
            bodies: Vec::new(),
            body: Vec::new(),
            summaries: Vec::new(),
            truncated: false,
        }
    }

    /// Adds a member to the response: its full `alive` message if `with_description` and it is
    /// live, otherwise only its state. Returns false once the response is full.
    pub(super) fn put(&mut self, record: &Record, with_description: bool) -> bool {
        if self.truncated {
            return false;
        }
        let present = record.state.is_present();
        let mut described = Vec::new();
        if with_description && present {
            Message::Alive(record.profile.describe(record.incarnation)).encode(&mut described);
        }
        let filled = self.body.len() + self.summaries.len() + SUMMARIES_HEAD;
        if filled + described.len() + SUMMARY_BYTES_MAX > self.limit {
            self.close(false);
            if self.bodies.len() >= SYNC_DATAGRAMS_MAX - 1 {
                self.truncated = true;
                return false;
            }
        }
        if self.body.is_empty() {
            part(false, false).encode(&mut self.body);
        }
        self.body.extend_from_slice(&described);
        if described.is_empty() || record.state == State::Suspect {
            Summaries::put(&mut self.summaries, &summary(record));
        }
        true
    }

    fn close(&mut self, last: bool) {
        if self.body.is_empty() || last {
            let mut body = Vec::new();
            part(last, self.truncated && last).encode(&mut body);
            body.extend_from_slice(self.body.get(body.len()..).unwrap_or_default());
            self.body = body;
        }
        if !self.summaries.is_empty()
            && let Ok(summaries) = Summaries::new(&self.summaries)
        {
            Message::Summaries(summaries).encode(&mut self.body);
        }
        self.summaries.clear();
        self.bodies.push(std::mem::take(&mut self.body));
    }

    /// Returns the datagram bodies of the response, with the final one marked as its end.
    pub(super) fn finish(mut self) -> Vec<Vec<u8>> {
        self.close(true);
        self.bodies
    }

    /// Returns the datagram bodies without marking an end. This is for the response to a `Want`
    /// message, whose receiver must not take it for a complete member table.
    pub(super) fn finish_unmarked(mut self) -> Vec<Vec<u8>> {
        if !self.body.is_empty() {
            self.close(false);
        }
        self.bodies
    }
}

const fn part(last: bool, more: bool) -> Message<'static> {
    Message::Part { last, more }
}

fn summary(record: &Record) -> Summary {
    Summary {
        sid: record.sid,
        state: record.state,
        incarnation: record.incarnation,
        version: record.profile.version,
    }
}
