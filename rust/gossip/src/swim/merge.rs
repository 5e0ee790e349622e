//! Merges what other members report (claims) into the local member table (the view).

use std::sync::Arc;

use crate::member::{Precedence, Profile, Record, Tombstone};
use crate::time::Time;
use crate::wire::{Claim, Description, Message, State};

use super::Node;
use super::input::Origin;
use super::output::{Content, To};
use super::rumours::{Rank, Rumour};

/// A report that a member is alive, suspected, dead or has left, without its name, address and
/// properties.
#[derive(Clone, Copy, Debug)]
pub(super) struct Update {
    pub(super) sid: u64,
    pub(super) incarnation: u32,
    pub(super) state: State,
    pub(super) by: u64,
    pub(super) health: u8,
}

impl Node {
    #[inline]
    pub(super) fn merge_claim(&mut self, origin: Origin, claim: &Claim) {
        if claim.version != 0 {
            self.want_newer(origin, claim.sid, claim.version);
        }
        let update = Update {
            sid: claim.sid,
            incarnation: claim.incarnation,
            state: claim.state,
            by: claim.by,
            health: claim.health,
        };
        self.merge_update(origin, &update);
    }

    /// Merges a report about a member's state. If it is about the local member, it may be refuted.
    /// Otherwise it replaces the stored state if it has the higher precedence (G-31).
    pub(super) fn merge_update(&mut self, origin: Origin, update: &Update) {
        if update.sid == self.sid {
            return self.on_claim_about_self(origin, update.incarnation, update.state);
        }
        let Some(slot) = self.table.find(update.sid) else {
            return self.on_claim_about_unknown(origin, update);
        };
        let Some(record) = self.table.get(slot) else {
            return;
        };
        // Both states belong to the same member id, and so to the same generation. The generation
        // cannot affect the comparison, so 0 stands in for it.
        let known = Precedence::new(0, record.incarnation, record.state);
        let state = downgrade_synced_death(record.state, update.state, origin.from_sync);
        let claimed = Precedence::new(0, update.incarnation, state);
        if claimed > known {
            let is_returning = state.is_present() && !record.state.is_present();
            if is_returning && !self.shares_key_with(&record.profile.describe(record.incarnation)) {
                return;
            }
            self.apply(origin, slot, Update { state, ..*update }, None);
        } else if claimed == known && state == State::Suspect && !origin.from_sync {
            self.on_confirmation(origin.now, slot, *update);
        }
    }

    /// Merges an `alive` message. It may describe a new member, a restart of a known member under a
    /// new id, or a known member with a higher incarnation number.
    pub(super) fn merge_description(&mut self, origin: Origin, description: &Description<'_>) {
        let sid = description.sid;
        if sid == self.sid {
            return self.on_claim_about_self(origin, description.incarnation, State::Alive);
        }
        if *description.name == *self.profile().name {
            return self.on_name_conflict(origin.now, sid, description.generation);
        }
        // During a key rotation, do not admit a member that has no cluster key in common with this
        // one (G-62). Anti-entropy offers it again later.
        if !self.shares_key_with(description) && !self.has_present(sid) {
            return;
        }
        if self.is_barred(origin, sid, description.incarnation) {
            return;
        }
        if let Some(slot) = self.table.find(sid) {
            return self.merge_known_member(origin, slot, description);
        }
        match self.table.find_name(description.name) {
            Some(slot) => self.merge_later_generation(origin, slot, description),
            None => self.add_member(origin, description),
        }
    }

    fn merge_known_member(&mut self, origin: Origin, slot: u32, description: &Description<'_>) {
        let Some(record) = self.table.get(slot) else {
            return;
        };
        let same = record.profile.generation == description.generation
            && *record.profile.name == *description.name;
        if !same {
            return;
        }
        let newer = description.version > record.profile.version;
        // The stored copy may have come through a relay that dropped its fingerprint (G-63).
        let completes = description.version == record.profile.version
            && description.fingerprint.is_some()
            && record.profile.fingerprint.is_none();
        let profile = (newer || completes).then(|| Arc::new(Profile::of(description)));
        let claimed = Precedence::new(
            description.generation,
            description.incarnation,
            State::Alive,
        );
        if claimed > record.precedence() {
            let update = alive_update(description);
            self.apply(origin, slot, update, profile);
        } else if let Some(profile) = profile {
            self.events.before_change(&self.table, slot);
            self.table.update(slot, |record| record.profile = profile);
        }
        if newer {
            self.sync.on_update(origin.now);
            if description.installed != self.keyring.newest() {
                self.leave_if_key_is_lost(origin.now);
            }
        }
    }

    fn merge_later_generation(&mut self, origin: Origin, slot: u32, description: &Description<'_>) {
        let Some(earlier) = self.table.get(slot) else {
            return;
        };
        let known = (earlier.profile.generation, earlier.sid);
        if (description.generation, description.sid) <= known {
            return;
        }
        self.notify_superseded(slot, description);
        self.events.before_change(&self.table, slot);
        self.end_generation(slot, known.1, Tombstone::Final);
        self.clear_tombstone(description.sid);
        self.table
            .replace(slot, new_record(description, origin.now));
        self.propagate(origin, slot, Rank::Join, alive_update(description), true);
    }

    /// Tells the member in `slot` that another member with its name has replaced it. A replaced
    /// member receives no more gossip, so if it is still alive it could not otherwise reclaim the
    /// name. Only a small random sample of members sends this (G-33).
    fn notify_superseded(&mut self, slot: u32, description: &Description<'_>) {
        let Some(record) = self.table.get(slot) else {
            return;
        };
        let earlier = To::Contact(record.sid, record.profile.address, self.epoch_for(record));
        if record.state.is_present() && self.is_sampled() {
            let mut body = Vec::new();
            Message::Alive(*description).encode(&mut body);
            self.send(earlier, Content::Body(body));
        }
    }

    fn add_member(&mut self, origin: Origin, description: &Description<'_>) {
        if self.table.len() >= self.settings.members_max && !self.evict_one() {
            self.statistics.members_refused += 1;
            return;
        }
        self.clear_tombstone(description.sid);
        // A member that was alone had nobody to gossip its own existence to, so it does that now.
        if self.table.present() == 1 && !origin.from_sync {
            self.announce(origin.now, true);
        }
        let slot = self.table.insert(new_record(description, origin.now));
        self.events.before_change_of_new(slot);
        self.propagate(origin, slot, Rank::Join, alive_update(description), true);
    }

    /// Discards the suspicion, rumour and replay window of a member that is being removed or
    /// replaced, and leaves a tombstone for its id.
    fn end_generation(&mut self, slot: u32, sid: u64, ended: Tombstone) {
        self.suspicions.end(slot);
        self.rumours.remove(slot);
        self.senders.remove(&sid);
        self.tombstones.add(sid, ended);
    }

    /// Evicts a random dead or departed member from a full view. Returns whether there was one.
    fn evict_one(&mut self) -> bool {
        // Skip the search if no member is dead or has left, so that refusing a flood of made-up
        // members stays cheap.
        if self.table.present() == self.table.len() {
            return false;
        }
        let own = self.own_slot;
        let ended = self.table.pick(&mut self.random, |slot, record| {
            slot != own && !record.state.is_present()
        });
        if let Some(slot) = ended {
            self.forget(slot);
        }
        ended.is_some()
    }

    pub(super) fn forget(&mut self, slot: u32) {
        if let Some(sid) = self.table.get(slot).map(|record| record.sid) {
            self.events.before_change(&self.table, slot);
            let ended = self.tombstone_for(slot);
            self.end_generation(slot, sid, ended);
            self.table.remove(slot);
        }
    }

    /// Stores a member's new state, which has taken precedence over the old one. Starts or ends the
    /// member's suspicion timer, and queues the change for gossip.
    pub(super) fn apply(
        &mut self,
        origin: Origin,
        slot: u32,
        update: Update,
        profile: Option<Arc<Profile>>,
    ) {
        let was = self.table.get(slot).map(|record| record.state);
        let with_description = profile.is_some() || was.is_some_and(|state| !state.is_present());
        self.events.before_change(&self.table, slot);
        self.table.update(slot, |record| {
            record.incarnation = update.incarnation;
            record.state = update.state;
            record.since = origin.now;
            if let Some(profile) = profile {
                record.profile = profile;
            }
        });
        if update.state == State::Suspect {
            self.start_suspicion(origin.now, slot, update.by);
            if update.by != self.sid {
                self.maybe_probe_next(slot);
            }
        } else {
            self.suspicions.end(slot);
        }
        if was == Some(State::Dead) && update.state == State::Alive {
            self.sync.expedite();
        }
        let with_description = with_description && update.state == State::Alive;
        self.propagate(
            origin,
            slot,
            rank(update.state, with_description),
            update,
            with_description,
        );
    }

    /// Queues a member's change for gossip. A change learned through anti-entropy is second-hand,
    /// so it is not gossiped, and only marks that exchange as useful (G-42).
    pub(super) fn propagate(
        &mut self,
        origin: Origin,
        slot: u32,
        rank: Rank,
        update: Update,
        with_description: bool,
    ) {
        if origin.from_sync {
            self.sync.mark_useful();
            if update.state == State::Alive {
                self.sync.count_newly_alive(origin.now);
            }
            self.rumours.remove(slot);
            return;
        }
        let rumour = Rumour {
            rank,
            with_description,
            by: update.by,
            health: update.health,
        };
        self.enqueue_rumour(origin.now, slot, rumour);
    }
}

const fn rank(state: State, with_description: bool) -> Rank {
    match state {
        State::Alive if with_description => Rank::Description,
        State::Alive => Rank::Refutation,
        State::Suspect => Rank::Suspicion,
        State::Dead => Rank::Death,
        State::Left => Rank::Leave,
    }
}

/// Returns the state to store for a reported one. If anti-entropy reports a live member as dead,
/// the member is only suspected: the report may come from the other side of a healed partition, so
/// the member gets time to refute it (G-42).
fn downgrade_synced_death(known: State, claimed: State, from_sync: bool) -> State {
    if from_sync && claimed == State::Dead && known.is_present() {
        State::Suspect
    } else {
        claimed
    }
}

const fn alive_update(description: &Description<'_>) -> Update {
    Update {
        sid: description.sid,
        incarnation: description.incarnation,
        state: State::Alive,
        by: 0,
        health: 0,
    }
}

fn new_record(description: &Description<'_>, now: Time) -> Record {
    Record {
        sid: description.sid,
        since: now,
        incarnation: description.incarnation,
        state: State::Alive,
        profile: Arc::new(Profile::of(description)),
    }
}
