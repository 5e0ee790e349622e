//! Anti-entropy: members whose member tables keep differing exchange the differences.

use crate::limits::{BUCKETS, DATAGRAM_BYTES_MIN, HEADER_BYTES, TAG_BYTES};
use crate::member::Tombstone;
use crate::time::Time;
use crate::wire::{Message, Summaries, Summary};

use super::Node;
use super::input::Origin;
use super::merge::Update;
use super::output::{Content, To, Via};
use super::parts::Parts;
use super::sync_schedule::half_of;

impl Node {
    pub(super) fn compare_digest(&mut self, origin: Origin, digest: u64) {
        let settling = self.settings.dissemination_nanos(self.table.present());
        if digest == self.table.digest() {
            let state_changes = self.table.state_changes();
            return self
                .sync
                .on_digest_match(origin.now, state_changes, settling);
        }
        if self.sync.on_digest_mismatch(origin.now, settling) {
            self.sync_with_sender(origin);
        }
    }

    /// Starts an anti-entropy exchange with the sender of a message.
    fn sync_with_sender(&mut self, origin: Origin) {
        self.sync.begin(origin.now);
        self.statistics.syncs += 1;
        let to = self.reply_destination(origin);
        self.send_digest(origin.via, to);
    }

    /// Starts an anti-entropy exchange, by sending hashes of the local member table to `to`.
    pub(super) fn start_sync(&mut self, now: Time, via: Via, to: To) {
        self.sync.begin(now);
        self.statistics.syncs += 1;
        self.send_digest(via, to);
    }

    /// Starts an anti-entropy exchange with a random member if one is due. They are scheduled in
    /// quick succession while this member is far behind, as after a healed partition (G-43).
    pub(super) fn catch_up(&mut self, now: Time) {
        if !self.sync.is_catch_up_due(now) || self.leaving {
            return;
        }
        for slot in self.pick_present(1, None) {
            self.sync_with_member(now, slot);
        }
    }

    /// Starts an anti-entropy exchange with the member in `slot`.
    pub(super) fn sync_with_member(&mut self, now: Time, slot: u32) {
        if let Some(sid) = self.table.get(slot).map(|record| record.sid) {
            self.start_sync(now, Via::Datagram, To::Member(slot, sid));
        }
    }

    pub(super) fn on_digest(&mut self, origin: Origin, half: u8, theirs: &[u8; BUCKETS * 4]) {
        if !self.sync_reply_limit.take(origin.now) {
            return;
        }
        let theirs = |bucket: usize| {
            let bytes = theirs[bucket * 4..].first_chunk().copied();
            u32::from_le_bytes(bytes.unwrap_or_default())
        };
        let ours = self.table.buckets();
        let differs: Vec<bool> = (0..BUCKETS)
            .map(|bucket| half_of(ours[bucket], half) != theirs(bucket))
            .collect();
        let lacks = |bucket: usize| theirs(bucket) == 0;
        let bodies = self.encode_differences(&differs, lacks);
        if !self
            .sync_datagram_limit
            .take_many(origin.now, bodies.len() as u32)
        {
            return;
        }
        for body in bodies {
            self.reply(origin, Content::Body(body));
        }
        if differs.contains(&true) && self.sync.may_sync_back(origin.now) {
            self.sync_with_sender(origin);
        }
    }

    /// Encodes an anti-entropy response: the members in each hash bucket where the two tables
    /// differ. If the requester's bucket is empty it gets full `alive` messages, and otherwise only
    /// states. The scan starts at a random slot, so that truncated responses cover different
    /// members.
    fn encode_differences(
        &mut self,
        differs: &[bool],
        lacks: impl Fn(usize) -> bool,
    ) -> Vec<Vec<u8>> {
        let mut parts = Parts::new(self.settings.datagram_bytes_max);
        let slots = self.table.slots();
        let start = self.random.below(slots.into()) as u32;
        // The local member goes first, because the requester may not know it yet.
        let order = std::iter::once(self.own_slot)
            .chain(start..slots)
            .chain(0..start);
        for record in order.filter_map(|slot| self.table.get(slot)) {
            let bucket = self.table.bucket_of(record.sid);
            let with_description = lacks(bucket) || record.sid == self.sid;
            if differs[bucket] && !parts.put(record, with_description) {
                break;
            }
        }
        parts.finish()
    }

    pub(super) fn on_part(&mut self, origin: Origin, last: bool, more: bool) {
        if !last {
            return;
        }
        if more {
            if self.sync.continues_truncated() {
                self.sync_with_sender(origin);
            }
            return;
        }
        let settling = self.settings.dissemination_nanos(self.table.present());
        self.sync
            .on_response(origin.now, self.table.state_changes(), settling);
        self.on_complete_view(origin);
    }

    pub(super) fn on_summaries(&mut self, origin: Origin, summaries: Summaries<'_>) {
        let mut wanted = Vec::new();
        for summary in summaries {
            if self.lacks(&summary) {
                wanted.extend_from_slice(&summary.sid.to_le_bytes());
            }
            let update = Update {
                sid: summary.sid,
                incarnation: summary.incarnation,
                state: summary.state,
                by: origin.sid,
                health: 0,
            };
            self.merge_update(origin, &update);
        }
        self.want(origin, &wanted);
    }

    fn lacks(&self, summary: &Summary) -> bool {
        let known = self
            .table
            .find(summary.sid)
            .and_then(|slot| self.table.get(slot));
        summary.state.is_present()
            && summary.sid != self.sid
            && self.is_admissible(summary)
            && known.is_none_or(|record| record.profile.version < summary.version)
    }

    /// Whether a member listed in an anti-entropy response may be added to the table: it was never
    /// removed, or was removed as dead and has raised its incarnation number since.
    fn is_admissible(&self, summary: &Summary) -> bool {
        match self.tombstones.get(summary.sid) {
            None => true,
            Some(Tombstone::Final) => false,
            Some(Tombstone::Dead { incarnation, .. }) => summary.incarnation > incarnation,
        }
    }

    /// Asks the sender for the name, address and properties of the member `sid`, if their `version`
    /// is newer than the stored one.
    pub(super) fn want_newer(&mut self, origin: Origin, sid: u64, version: u32) {
        let slot = self.table.find(sid);
        let known = slot.and_then(|slot| self.table.get(slot));
        if known.is_some_and(|record| record.profile.version < version) && sid != self.sid {
            self.want(origin, &sid.to_le_bytes());
        }
    }

    pub(super) fn want(&mut self, origin: Origin, sids: &[u8]) {
        let capacity = DATAGRAM_BYTES_MIN - HEADER_BYTES - TAG_BYTES - 8;
        for sids in sids.chunks(capacity / 8 * 8) {
            let mut body = Vec::new();
            Message::Want(sids).encode(&mut body);
            self.reply(origin, Content::Body(body));
        }
    }

    pub(super) fn on_want(&mut self, origin: Origin, sids: &[u8]) {
        let mut parts = Parts::new(self.settings.datagram_bytes_max);
        for sid in sids.chunks_exact(8) {
            let sid = u64::from_le_bytes(sid.try_into().unwrap_or_default());
            let slot = self.table.find(sid);
            if let Some(record) = slot.and_then(|slot| self.table.get(slot)) {
                parts.put(record, true);
            }
        }
        for body in parts.finish_unmarked() {
            self.reply(origin, Content::Body(body));
        }
    }
}
