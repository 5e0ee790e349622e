//! Validates incoming datagrams before they take effect (G-6).

use std::collections::btree_map::Entry;

use crate::error::Drop;
use crate::limits::{DATAGRAM_BYTES_CEILING, ENVELOPE_BYTES, HELLOS_MAX};
use crate::member::Tombstone;
use crate::seal::{ReplayWindow, SenderKey};
use crate::time::Time;
use crate::wire::{Address, Header, Kind, Message, Messages, validate};

use super::output::{Content, To, Via};
use super::{Node, SenderState};

/// The time, source address and transport of a datagram that is not authenticated yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    pub(super) now: Time,
    pub(super) from: Address,
    pub(super) via: Via,
}

/// The authenticated sender of a message, and when and how the message arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Origin {
    pub(super) now: Time,
    pub(super) sid: u64,
    pub(super) address: Address,
    /// Whether the message arrived over UDP or a connection. Replies must go the same way (G-17).
    pub(super) via: Via,
    /// The epoch of the cluster key that sealed the message, which the sender therefore has.
    pub(super) epoch: u8,
    /// Whether the message is part of an anti-entropy response, which copies another member's
    /// table. Such second-hand state is not gossiped further, and does not count as an independent
    /// accusation of a suspected member (G-42).
    pub(super) from_sync: bool,
}

impl Node {
    /// Processes a UDP datagram, decrypting it in place.
    ///
    /// # Errors
    /// The reason for dropping the datagram. Only the statistics have changed then.
    pub fn handle_datagram(
        &mut self,
        now: Time,
        from: Address,
        datagram: &mut [u8],
    ) -> Result<(), Drop> {
        let via = Via::Datagram;
        self.handle(Arrival { now, from, via }, datagram)
    }

    /// Processes a datagram that arrived over a connection of the transport. Replies use
    /// [`Via::Stream`] too, because UDP may be blocked between the two members.
    ///
    /// # Errors
    /// As [`Node::handle_datagram`].
    pub fn handle_streamed(
        &mut self,
        now: Time,
        from: Address,
        datagram: &mut [u8],
    ) -> Result<(), Drop> {
        let via = Via::Stream;
        self.handle(Arrival { now, from, via }, datagram)
    }

    fn handle(&mut self, arrival: Arrival, datagram: &mut [u8]) -> Result<(), Drop> {
        self.statistics.datagrams_received += 1;
        self.statistics.bytes_received += datagram.len() as u64;
        let result = self.process_datagram(arrival, datagram);
        self.tick_leave(arrival.now);
        if let Err(reason) = result {
            self.statistics.drop(reason);
        }
        result
    }

    fn process_datagram(&mut self, arrival: Arrival, bytes: &mut [u8]) -> Result<(), Drop> {
        if !(ENVELOPE_BYTES..=DATAGRAM_BYTES_CEILING).contains(&bytes.len()) {
            return Err(Drop::Length);
        }
        let header = Header::decode(bytes).ok_or(Drop::Header)?;
        self.check_header(&header)?;
        let is_foreign = self.has_foreign_epoch(&header);
        let handled = match header.kind {
            Kind::Sealed | Kind::Plain => self.open_datagram(arrival, &header, bytes),
            Kind::Hello | Kind::PlainHello => self.on_hello(arrival, &header, bytes),
            Kind::HelloReply | Kind::PlainHelloReply => {
                self.on_hello_reply(arrival, &header, bytes)
            }
        };
        handled.map_err(|reason| if is_foreign { Drop::Epoch } else { reason })
    }

    /// Whether no installed key has the datagram's epoch. One may still open it (G-67).
    fn has_foreign_epoch(&self, header: &Header) -> bool {
        !header.kind.is_plain() && !self.keyring.holds(header.epoch)
    }

    /// Applies the checks that need only the header, before any cryptography.
    pub(super) fn check_header(&self, header: &Header) -> Result<(), Drop> {
        if header.kind.is_plain() == self.keyring.is_sealed() {
            return Err(Drop::Header);
        }
        if header.kind == Kind::Sealed && !self.opens_epoch(header) {
            return Err(Drop::Epoch);
        }
        if header.sid == self.sid {
            return Err(Drop::Reflected);
        }
        if self.departed {
            return Err(Drop::Departed);
        }
        Ok(())
    }

    /// Whether a datagram between members has an epoch for which it is worth opening.
    fn opens_epoch(&self, header: &Header) -> bool {
        match self.keyring.holds(header.epoch) {
            true => !self.is_retiring(header.epoch) || self.has_present(header.sid),
            false => !self.is_rotating() && self.yields_epoch(self.keyring.newest(), header.epoch),
        }
    }

    fn open_datagram(
        &mut self,
        arrival: Arrival,
        header: &Header,
        bytes: &mut [u8],
    ) -> Result<(), Drop> {
        match self.tombstones.get(header.sid) {
            Some(Tombstone::Final) => return Err(Drop::Retired),
            Some(Tombstone::Dead { counter, .. }) if header.counter <= counter => {
                return Err(Drop::Replay);
            }
            _ => {}
        }
        if header.kind.is_plain() {
            let body = self.keyring.open(None, header, self.sid, bytes);
            return self.process_body(arrival, header, body.ok_or(Drop::Forged)?, None);
        }
        let new_key = self.key_for(header)?;
        let cached = self
            .senders
            .get(&header.sid)
            .and_then(|sender| sender.key.as_ref());
        let key = new_key.as_ref().or(cached);
        let body = self.keyring.open(key, header, self.sid, bytes);
        self.process_body(arrival, header, body.ok_or(Drop::Forged)?, new_key)
    }

    /// Rejects a replayed datagram, then derives the key that decrypts the sender's datagrams;
    /// returns `None` if that key is already cached. Deriving a key costs about as much as reading
    /// the datagram, so it is not rate-limited: forgeries could exhaust a limit and lock out
    /// joining members.
    fn key_for(&self, header: &Header) -> Result<Option<SenderKey>, Drop> {
        let epoch = match self.has_foreign_epoch(header) {
            true => self.keyring.newest(),
            false => header.epoch,
        };
        if let Some(sender) = self.senders.get(&header.sid) {
            if !sender.window.is_new(header.counter) {
                return Err(Drop::Replay);
            }
            let cached = sender.key.as_ref().map(SenderKey::epoch);
            if cached == Some(epoch) {
                return Ok(None);
            }
        }
        Ok(self.keyring.sender_key(epoch, header.sid))
    }

    fn process_body(
        &mut self,
        arrival: Arrival,
        header: &Header,
        body: &[u8],
        new_key: Option<SenderKey>,
    ) -> Result<(), Drop> {
        validate(body).map_err(|_| Drop::Malformed)?;
        let senders_max = self.settings.members_max as usize + HELLOS_MAX;
        if self.senders.len() >= senders_max && !self.senders.contains_key(&header.sid) {
            return Err(Drop::UnknownSender);
        }
        let is_new_sender = !self.senders.contains_key(&header.sid);
        if !header.kind.is_plain() {
            self.accept_counter(header, new_key);
        }
        if self.has_foreign_epoch(header) {
            self.request_epoch(arrival, header, self.keyring.newest());
            return Ok(());
        }
        let origin = Origin {
            now: arrival.now,
            sid: header.sid,
            address: arrival.from,
            via: arrival.via,
            epoch: header.epoch,
            from_sync: false,
        };
        self.dispatch(origin, body);
        if is_new_sender {
            self.request_unknown_sender(origin);
        }
        Ok(())
    }

    /// Asks a sender that is not in the member table yet for its name, address and properties. Its
    /// pings are acknowledged meanwhile, so that it does not suspect this member when many join at
    /// once.
    fn request_unknown_sender(&mut self, origin: Origin) {
        if self.table.find(origin.sid).is_none() {
            self.want(origin, &origin.sid.to_le_bytes());
        }
    }

    /// Records an authenticated datagram's counter in the replay window, and caches the sender's
    /// key.
    pub(super) fn accept_counter(&mut self, header: &Header, new_key: Option<SenderKey>) {
        let window = match self.tombstones.get(header.sid) {
            Some(Tombstone::Dead { counter, .. }) => ReplayWindow::after(counter),
            _ => ReplayWindow::default(),
        };
        let sender = match self.senders.entry(header.sid) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(SenderState { key: None, window }),
        };
        sender.window.commit(header.counter);
        if new_key.is_some() {
            sender.key = new_key;
        }
    }

    fn dispatch(&mut self, mut origin: Origin, body: &[u8]) {
        let mut messages = Messages::new(body);
        loop {
            // Fast path for suspect, dead, left and refute messages. They are most of the traffic,
            // and usually repeat what is already known.
            while let Some(claim) = messages.next_claim() {
                self.merge_claim(origin, &claim);
            }
            match messages.next() {
                Some(Ok(Message::Part { last, more })) => {
                    origin.from_sync = true;
                    self.on_part(origin, last, more);
                }
                Some(Ok(message)) => self.on_message(origin, &message),
                _ => return,
            }
        }
    }

    fn on_message(&mut self, origin: Origin, message: &Message<'_>) {
        match *message {
            Message::Ping { seq, digest } => self.on_ping(origin, seq, digest),
            Message::Ack { seq, digest } => self.on_ack(origin, seq, digest),
            Message::PingReq { seq, target } => self.on_ping_req(origin, seq, target),
            Message::Nack { seq } => self.prober.nack(seq),
            Message::Alive(ref description) => self.merge_description(origin, description),
            Message::Digest { half, buckets } => self.on_digest(origin, half, buckets),
            Message::Summaries(summaries) => self.on_summaries(origin, summaries),
            Message::Want(sids) => self.on_want(origin, sids),
            // These messages are handled elsewhere: member states and `Part` in `dispatch`, and
            // hellos and their replies in datagrams of their own kind.
            Message::Suspect { .. }
            | Message::Dead { .. }
            | Message::Left { .. }
            | Message::Refute { .. }
            | Message::Part { .. }
            | Message::Hello { .. }
            | Message::HelloReply { .. } => {}
        }
    }

    fn on_ping(&mut self, origin: Origin, seq: u32, digest: u64) {
        self.reply(origin, Content::Ack(seq));
        self.compare_digest(origin, digest);
    }

    /// Replies to a message's sender over the same transport. A known member is addressed at its
    /// advertised address, not the datagram's source.
    pub(super) fn reply(&mut self, origin: Origin, content: Content) {
        let to = self.reply_destination(origin);
        self.send_by(origin.via, to, content);
    }

    pub(super) fn reply_destination(&self, origin: Origin) -> To {
        match self.table.find(origin.sid) {
            Some(slot) => To::Member(slot, origin.sid),
            None => To::Contact(origin.sid, origin.address, origin.epoch),
        }
    }
}
