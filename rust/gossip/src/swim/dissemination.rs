//! Disseminates rumours in gossip rounds (G-52).

use crate::limits::FAST_ROUND_FACTOR;
use crate::time::Time;

use super::Node;
use super::output::Content;
use super::rumours::{Rank, Rumour};

impl Node {
    /// Queues a rumour about the member in `slot`, and schedules a gossip round. If there was no
    /// recent round it is due immediately, so that a rumour crosses an idle cluster at network
    /// speed.
    pub(super) fn enqueue_rumour(&mut self, now: Time, slot: u32, rumour: Rumour) {
        let fast_sends = if rumour.needs_fast_dissemination() {
            (2 * self.sends_max(rumour.rank)).div_ceil(3)
        } else {
            0
        };
        self.rumours.push(slot, rumour, fast_sends);
        let next = if self.settings.gossip_eager {
            let earliest = self
                .last_gossip
                .map(|last| last.after_millis(self.round_interval_ms()));
            earliest.map_or(now, |earliest| earliest.max(now))
        } else {
            now.after_millis(self.settings.gossip_interval_ms.into())
        };
        self.gossip_at = Some(self.gossip_at.map_or(next, |due| due.min(next)));
    }

    /// The time between gossip rounds. It is shorter while a recent join, update, death or leave is
    /// queued ("fast dissemination").
    fn round_interval_ms(&self) -> u64 {
        let interval = u64::from(self.settings.gossip_interval_ms);
        if self.settings.gossip_eager && self.rumours.needs_fast_rounds() {
            interval / FAST_ROUND_FACTOR
        } else {
            interval
        }
    }

    /// The number of datagrams in which a rumour of this rank is sent. A further accusation of a
    /// member that is already suspected (a confirmation) gets only a third as many, because it
    /// merely shortens a suspicion that is already spreading.
    pub(super) fn sends_max(&self, rank: Rank) -> u16 {
        let count = self.table.present();
        match rank {
            Rank::Own | Rank::Leave | Rank::Death | Rank::Refutation => {
                self.settings.sends_max(true, count)
            }
            Rank::Suspicion | Rank::Join | Rank::Description => {
                self.settings.sends_max(false, count)
            }
            Rank::Confirmation => self.settings.sends_max(false, count).div_ceil(3),
        }
    }

    /// Runs a gossip round: sends the queued rumours to a few random members. Rounds stop when the
    /// queue is empty. A round that was scheduled with the short interval is postponed if no queued
    /// rumour needs that interval any more.
    pub(super) fn gossip(&mut self, now: Time) {
        if self.rumours.is_empty() {
            self.gossip_at = None;
            return;
        }
        let earliest = self
            .last_gossip
            .map(|last| last.after_millis(self.round_interval_ms()));
        if let Some(later) = earliest.filter(|&earliest| earliest > now) {
            self.gossip_at = Some(later);
            return;
        }
        self.last_gossip = Some(now);
        self.gossip_at = Some(now.after_millis(self.round_interval_ms()));
        for slot in self.pick_present(self.settings.gossip_fanout, None) {
            self.send_to_slot(slot, Content::Gossip);
        }
    }

    /// Picks the table slots of up to `count` distinct alive or suspected members at random,
    /// excluding the local member and the slot `without`.
    pub(super) fn pick_present(&mut self, count: u32, without: Option<u32>) -> Vec<u32> {
        let mut picked: Vec<u32> = Vec::with_capacity(count as usize);
        let own = self.own_slot;
        for _ in 0..count {
            let slot = self.table.pick(&mut self.random, |slot, record| {
                record.state.is_present()
                    && slot != own
                    && Some(slot) != without
                    && !picked.contains(&slot)
            });
            match slot {
                Some(slot) => picked.push(slot),
                None => break,
            }
        }
        picked
    }
}
