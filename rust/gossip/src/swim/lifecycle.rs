//! The local member's own transitions: refute, update, start a new generation, leave.

use std::sync::Arc;

use crate::error::Misuse;
use crate::limits::{GENERATION_REFILL_MS, GENERATIONS_MAX, INCARNATION_MAX, LEAVE_WAIT_MS};
use crate::member::{Profile, Record, Tombstone};
use crate::time::Time;
use crate::wire::{Properties, State};

use super::input::Origin;
use super::rumours::{Rank, Rumour};
use super::{EventKind, Node, new_sid};

impl Node {
    /// Handles a claim about the local member. An accusation of the current incarnation is refuted
    /// by incrementing it, and an older one by repeating the description. A claim that cannot be
    /// refuted starts a new generation (G-36).
    pub(super) fn on_claim_about_self(&mut self, origin: Origin, incarnation: u32, state: State) {
        let now = origin.now;
        let own = self.incarnation();
        if self.leaving || (state == State::Alive && incarnation <= own) {
            return;
        }
        if state == State::Left || incarnation >= INCARNATION_MAX {
            let generation = self.profile().generation;
            return self.start_new_generation(now, generation);
        }
        if incarnation < own {
            return self.reannounce(now);
        }
        self.statistics.refutations += 1;
        self.health.worsen(1);
        self.set_self(|record| record.incarnation = incarnation + 1);
        self.announce(now, false);
        self.refute_to_unknown(origin);
    }

    /// Handles another member that claims the local name. If its generation is later, this member
    /// moves above it, because the clock may have stepped back between two starts (G-33).
    pub(super) fn on_name_conflict(&mut self, now: Time, sid: u64, generation: u64) {
        let own = (self.profile().generation, self.sid);
        if self.leaving || self.tombstones.is_final(sid) {
            return;
        }
        if (generation, sid) > own {
            self.start_new_generation(now, generation);
        } else {
            self.reannounce(now);
        }
    }

    fn reannounce(&mut self, now: Time) {
        if self.rumours.get(self.own_slot).is_none() {
            self.announce(now, true);
        }
    }

    pub(super) fn set_self(&mut self, change: impl FnOnce(&mut Record)) {
        self.table.update(self.own_slot, change);
    }

    /// Gossips the local member's current state, with or without its full description.
    pub(super) fn announce(&mut self, now: Time, with_description: bool) {
        let rumour = Rumour {
            rank: Rank::Own,
            with_description,
            by: 0,
            health: 0,
        };
        self.enqueue_rumour(now, self.own_slot, rumour);
    }

    /// Starts a new generation above `generation`, with a new id and sender key, to which no
    /// earlier claim applies. Having to do so repeatedly means that another live member has the
    /// same name, so this member then gives it up (G-35).
    pub(super) fn start_new_generation(&mut self, now: Time, generation: u64) {
        self.count_generation(now);
        if self.recent_generations > GENERATIONS_MAX {
            return self.end(EventKind::NameLost);
        }
        let sid = new_sid(&mut self.random);
        self.tombstones.add(self.sid, Tombstone::Final);
        let profile = Profile {
            sid,
            generation: generation.max(self.profile().generation).saturating_add(1),
            version: 0,
            ..self.profile().clone()
        };
        let record = Record {
            sid,
            since: now,
            incarnation: 0,
            state: State::Alive,
            profile: Arc::new(profile),
        };
        self.table.replace(self.own_slot, record);
        self.keyring.set_sender_id(sid);
        (self.sid, self.counter) = (sid, 0);
        self.announce(now, true);
    }

    /// Counts a new generation. A name conflict produces many within seconds, so the count decays
    /// over time, and occasional ones never add up to the limit.
    fn count_generation(&mut self, now: Time) {
        let refilled =
            now.saturating_since(self.generation_started) / (GENERATION_REFILL_MS * 1_000_000);
        let recent = u64::from(self.recent_generations)
            .saturating_sub(refilled)
            .max(1);
        self.recent_generations = recent as u32 + 1;
        self.generation_started = now;
    }

    /// Stops the local member and reports why to the application, without notifying the cluster.
    pub(super) fn end(&mut self, kind: EventKind) {
        self.report_end(kind);
        self.departed = true;
    }

    /// Changes the local description and gossips it in a new incarnation.
    pub(super) fn update_description(&mut self, now: Time, change: impl FnOnce(&mut Profile)) {
        let mut profile = self.profile().clone();
        change(&mut profile);
        self.set_self(|record| {
            record.incarnation += 1;
            profile.version = record.incarnation;
            record.profile = Arc::new(profile);
        });
        self.announce(now, true);
    }

    /// Replaces the local member's properties and gossips the change.
    ///
    /// # Errors
    /// [`Misuse`] for invalid properties, and after leaving.
    pub fn update_properties(&mut self, now: Time, encoded: &[u8]) -> Result<(), Misuse> {
        Properties::new(encoded).map_err(|error| Misuse::Properties(error.0))?;
        if self.leaving || self.departed {
            return Err(Misuse::Departed);
        }
        if self.incarnation() >= INCARNATION_MAX {
            let generation = self.profile().generation;
            self.start_new_generation(now, generation);
        }
        self.update_description(now, |profile| profile.properties = encoded.into());
        Ok(())
    }

    /// Gossips the local description after joining, in addition to the seed's rumour about it.
    pub(super) fn announce_join(&mut self, now: Time) {
        let rumour = Rumour {
            rank: Rank::Join,
            with_description: true,
            by: 0,
            health: 0,
        };
        self.enqueue_rumour(now, self.own_slot, rumour);
    }

    /// Leaves the cluster permanently. The leave is gossiped until its retransmission budget is
    /// spent, and then [`Node::is_departed`] becomes true.
    ///
    /// A member that is alone departs immediately. One that awaits a seed's view first waits up to
    /// two seconds for it, because others may already know this member.
    pub fn leave(&mut self, now: Time) {
        if self.leaving || self.leave_by.is_some() {
            return;
        }
        self.leave_by = Some(if self.awaits_first_view() {
            now.after_millis(LEAVE_WAIT_MS)
        } else {
            now
        });
        self.tick_leave(now);
    }

    /// Whether a seed may already know this member, while this member knows no one to send its
    /// leave to.
    fn awaits_first_view(&self) -> bool {
        self.table.present() == 1 && self.join.awaits_view()
    }

    /// Starts a requested leave, once the seed's view has arrived or the wait for it has timed out.
    pub(super) fn tick_leave(&mut self, now: Time) {
        let due = |by: Time| by <= now || !self.awaits_first_view();
        if self.leaving || !self.leave_by.is_some_and(due) {
            return;
        }
        self.leaving = true;
        self.set_self(|record| record.state = State::Left);
        if self.table.present() == 0 {
            self.departed = true;
            return;
        }
        // Send the leave immediately, however recent the last gossip round was.
        self.last_gossip = None;
        self.announce(now, true);
    }

    /// Marks the member as departed: the datagram being written is the last to carry its leave.
    pub(super) const fn departed_after_output(&mut self) {
        self.departed = true;
    }
}
