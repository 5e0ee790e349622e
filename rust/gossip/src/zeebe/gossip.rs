//! Disseminates changes by datagram.

use super::settings::{DATAGRAMS_MAX, GOSSIP_BYTES_MAX, RUMOUR_ROUNDS};
use super::{GOSSIP, Node};
use crate::kryo::{
    Datagram, HostPort, MemberState, Record, decode_list, encode_list, encode_record,
};
use crate::time::Time;

use super::merge::Source;

/// The latest record of one member, queued for gossip.
#[derive(Debug)]
pub(super) struct Rumour {
    record: Record,
    /// Number of gossip rounds in which this record is still to be sent.
    rounds: u32,
}

impl Node {
    /// Processes a gossip datagram. One that is malformed, or has another cluster or subject, is
    /// only counted.
    pub fn handle_datagram(&mut self, now: Time, bytes: &[u8]) {
        let datagram = Datagram::decode(self.preamble, bytes);
        let datagram = datagram.ok().filter(|datagram| datagram.subject == GOSSIP);
        let records = datagram.and_then(|datagram| decode_list(&datagram.payload).ok());
        let Some(records) = records else {
            self.statistics.datagrams_dropped += 1;
            return;
        };
        self.statistics.datagrams_taken += 1;
        for record in records {
            self.merge(now, record, Source::SecondHand);
        }
    }

    /// Returns the next datagram to send, with its destination.
    pub fn poll_transmit(&mut self) -> Option<(HostPort, Vec<u8>)> {
        self.datagrams.pop_front()
    }

    /// Queues a record for the next gossip rounds.
    pub(super) fn enqueue_rumour(&mut self, now: Time, record: Record) {
        let capacity = 2 * self.settings.members_max as usize;
        if self.rumours.len() >= capacity && !self.rumours.contains_key(&record.id) {
            return;
        }
        let rounds = RUMOUR_ROUNDS;
        self.rumours
            .insert(record.id.clone(), Rumour { record, rounds });
        self.schedule_gossip(now);
    }

    fn schedule_gossip(&mut self, now: Time) {
        let next = now.after_millis(self.settings.gossip_interval_ms.into());
        self.gossip_at.get_or_insert(next);
    }

    /// Runs a gossip round if one is due: removes the members that have been suspected for too
    /// long, and sends the queued rumours to a few members.
    pub(super) fn tick_gossip(&mut self, now: Time) {
        if self.gossip_at.is_none_or(|at| now < at) {
            return;
        }
        self.gossip_at = None;
        self.reap(now);
        if std::mem::take(&mut self.broadcast_pending) {
            let own = self.own.clone();
            self.broadcast(&own);
        }
        self.send_rumours();
        let suspected = |record: &Record| record.state == Some(MemberState::Suspect);
        if !self.rumours.is_empty() || self.members().any(suspected) {
            self.schedule_gossip(now);
        }
    }

    fn send_rumours(&mut self) {
        let receivers = self.pick(self.settings.gossip_fanout as usize, None);
        // Keep the rumours queued until there is a member to send them to.
        if receivers.is_empty() || self.rumours.is_empty() {
            return;
        }
        let records: Vec<Record> = self.rumours.values().map(|r| r.record.clone()).collect();
        let records: Vec<&Record> = records.iter().collect();
        for receiver in receivers {
            self.send_records(receiver.address.as_ref(), &records);
        }
        self.rumours.retain(|_, rumour| {
            rumour.rounds -= 1;
            rumour.rounds > 0
        });
    }

    /// Sends one record to all members.
    pub(super) fn broadcast(&mut self, record: &Record) {
        let addresses = self.members().map(|member| member.address.clone());
        let addresses: Vec<Option<HostPort>> = addresses.collect();
        for address in addresses {
            self.send_records(address.as_ref(), &[record]);
        }
    }

    /// Sends records to one address, packed into as few datagrams as possible.
    pub(super) fn send_records(&mut self, to: Option<&HostPort>, records: &[&Record]) {
        let Some(to) = to else {
            return;
        };
        let (mut batch, mut bytes) = (Vec::new(), 0);
        for &record in records {
            let length = encode_record(record).len();
            if bytes + length > GOSSIP_BYTES_MAX && !batch.is_empty() {
                self.send(to, &batch);
                (batch, bytes) = (Vec::new(), 0);
            }
            batch.push(record);
            bytes += length;
        }
        if !batch.is_empty() {
            self.send(to, &batch);
        }
    }

    fn send(&mut self, to: &HostPort, records: &[&Record]) {
        if self.datagrams.len() >= DATAGRAMS_MAX {
            return;
        }
        let datagram = Datagram {
            source: self.own.address.clone(),
            subject: GOSSIP.into(),
            payload: encode_list(records.iter().copied()),
        };
        self.statistics.datagrams_sent += 1;
        self.datagrams
            .push_back((to.clone(), datagram.encode(self.preamble)));
    }

    /// Picks up to `count` distinct members at random, excluding the id `except`.
    pub(super) fn pick(&mut self, count: usize, except: Option<&str>) -> Vec<Record> {
        let candidates = self.members().filter(|record| Some(&*record.id) != except);
        let mut candidates: Vec<Record> = candidates.cloned().collect();
        let count = count.min(candidates.len());
        for index in 0..count {
            let rest = (candidates.len() - index) as u64;
            let other = index + self.random.below(rest) as usize;
            candidates.swap(index, other);
        }
        candidates.truncate(count);
        candidates
    }
}
