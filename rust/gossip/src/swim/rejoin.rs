//! Readmits live members that were forgotten as dead during a long partition (G-58).

use crate::member::Tombstone;
use crate::seal::ReplayWindow;
use crate::wire::{Message, State};

use super::input::Origin;
use super::merge::Update;
use super::output::Content;
use super::{Node, SenderState};

impl Node {
    /// Whether the member `sid` was removed earlier and may not be added again at `incarnation`.
    /// One that was removed as dead must first refute its death with a higher incarnation number,
    /// so this also sends a suspicion that prompts it to.
    pub(super) fn is_barred(&mut self, origin: Origin, sid: u64, incarnation: u32) -> bool {
        match self.tombstones.get(sid) {
            None => false,
            Some(Tombstone::Final) => true,
            Some(Tombstone::Dead {
                incarnation: last, ..
            }) if incarnation <= last => {
                self.accuse_forgotten(origin, sid, last);
                true
            }
            Some(Tombstone::Dead { .. }) => false,
        }
    }

    /// Handles a report about a member id that is not in the member table. It matters only if it
    /// says that a member removed earlier is alive.
    pub(super) fn on_claim_about_unknown(&mut self, origin: Origin, update: &Update) {
        if update.state != State::Alive || self.tombstones.get(update.sid).is_none() {
            return;
        }
        let barred = self.is_barred(origin, update.sid, update.incarnation);
        // Ask the sender for the member's name, address and properties. During anti-entropy,
        // `on_summaries` does that for all unknown members in one request.
        if !barred && !origin.from_sync && self.tombstone_reply_limit.take(origin.now) {
            self.want(origin, &update.sid.to_le_bytes());
        }
    }

    /// Replies with a suspicion of a member that was removed as dead. The suspicion spreads to that
    /// member, which refutes it if it is alive.
    ///
    /// No probe has failed, so the message carries a nonzero health score: receivers do not let
    /// such an accusation shorten the suspicion timeout.
    fn accuse_forgotten(&mut self, origin: Origin, sid: u64, incarnation: u32) {
        if !self.tombstone_reply_limit.take(origin.now) {
            return;
        }
        let accusation = Message::Suspect {
            sid,
            incarnation,
            accuser: self.sid,
            health: self.health.score().max(1) as u8,
        };
        let mut body = Vec::new();
        accusation.encode(&mut body);
        self.reply(origin, Content::Body(body));
    }

    /// Sends the local member's refutation directly to an accuser that is not in the member table,
    /// because gossip goes only to members in the table.
    pub(super) fn refute_to_unknown(&mut self, origin: Origin) {
        if self.table.find(origin.sid).is_none() && self.tombstone_reply_limit.take(origin.now) {
            let mut body = Vec::new();
            self.write_self(&mut body);
            self.reply(origin, Content::Body(body));
        }
    }

    /// Builds the tombstone for the record in `slot`, which is about to be forgotten.
    pub(super) fn tombstone_for(&self, slot: u32) -> Tombstone {
        match self.table.get(slot) {
            Some(record) if record.state == State::Dead => Tombstone::Dead {
                incarnation: record.incarnation,
                counter: self
                    .senders
                    .get(&record.sid)
                    .map_or(0, |sender| sender.window.highest()),
            },
            _ => Tombstone::Final,
        }
    }

    /// Removes the tombstone of a returning member, and restores its replay window so that its old
    /// datagrams stay invalid.
    pub(super) fn clear_tombstone(&mut self, sid: u64) {
        let Some(Tombstone::Dead { counter, .. }) = self.tombstones.get(sid) else {
            return;
        };
        self.tombstones.remove(sid);
        self.sync.expedite();
        if self.keyring.is_sealed() {
            let window = ReplayWindow::after(counter);
            self.senders
                .entry(sid)
                .or_insert(SenderState { key: None, window });
        }
    }
}
