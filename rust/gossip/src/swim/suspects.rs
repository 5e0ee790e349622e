//! The transitions of a failing member: suspected, declared dead, and finally forgotten.

use crate::time::Time;
use crate::wire::State;

use super::Node;
use super::input::Origin;
use super::merge::Update;
use super::output::Via;
use super::rumours::{Rank, Rumour};
use super::suspicion::Suspicion;

impl Node {
    /// Suspects the member in `slot` after a local probe of it has failed.
    pub(super) fn accuse(&mut self, now: Time, slot: u32) {
        let Some(record) = self.table.get(slot) else {
            return;
        };
        let update = Update {
            sid: record.sid,
            incarnation: record.incarnation,
            state: State::Suspect,
            by: self.sid,
            health: self.health.score() as u8,
        };
        self.merge_update(self.own_origin(now), &update);
    }

    fn own_origin(&self, now: Time) -> Origin {
        Origin {
            now,
            sid: self.sid,
            address: self.profile().address,
            via: Via::Datagram,
            epoch: self.keyring.newest(),
            from_sync: false,
        }
    }

    pub(super) fn start_suspicion(&mut self, now: Time, slot: u32, accuser: u64) {
        let present = self.table.present();
        let min = self.settings.suspicion_nanos_min(present);
        let needed = self.settings.confirmations.min(present.saturating_sub(2));
        let ceiling = if needed == 0 {
            1
        } else {
            self.settings.suspicion_ceiling
        };
        self.statistics.suspicions += 1;
        // The casts are lossless: `Settings::validate` bounds both values.
        let suspicion = Suspicion::new(now, accuser, min, ceiling as u8, needed as u8);
        self.suspicions.start(slot, suspicion);
    }

    /// Handles a further accusation of a member that is already suspected. If the accuser is a new
    /// one and is not slow itself, the accusation shortens the suspicion timeout and is gossiped.
    pub(super) fn on_confirmation(&mut self, now: Time, slot: u32, update: Update) {
        if update.health > 0 || !self.suspicions.confirm(slot, update.by) {
            return;
        }
        let rumour = Rumour {
            rank: Rank::Confirmation,
            with_description: false,
            by: update.by,
            health: update.health,
        };
        self.enqueue_rumour(now, slot, rumour);
    }

    /// Declares dead every suspect whose timeout has expired.
    pub(super) fn declare_expired_dead(&mut self, now: Time) {
        while let Some(slot) = self.suspicions.expired(now) {
            self.suspicions.end(slot);
            let Some(record) = self.table.get(slot) else {
                continue;
            };
            let update = Update {
                sid: record.sid,
                incarnation: record.incarnation,
                state: State::Dead,
                by: self.sid,
                health: 0,
            };
            self.statistics.deaths += 1;
            self.merge_update(self.own_origin(now), &update);
        }
    }

    /// Forgets members that have been dead or departed for `remember_ms`.
    pub(super) fn reap(&mut self, now: Time) {
        let keep = u64::from(self.settings.remember_ms) * 1_000_000;
        let own = self.own_slot;
        let ended = self
            .table
            .iter()
            .filter(|(_, record)| !record.state.is_present());
        let old: Vec<u32> = ended
            .filter(|(slot, record)| *slot != own && now.saturating_since(record.since) >= keep)
            .map(|(slot, _)| slot)
            .collect();
        old.into_iter().for_each(|slot| self.forget(slot));
    }
}
