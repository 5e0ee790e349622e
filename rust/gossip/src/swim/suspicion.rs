//! The timeouts after which suspected members are declared dead (G-54).

use std::collections::BTreeSet;

use crate::time::Time;

use super::slots::BySlot;

/// Number of further accusers stored per suspicion, so that none is counted twice. At most four are
/// counted, and the fourth need not be stored, because nothing is counted after it.
const CONFIRMERS_KEPT: usize = 3;

/// One suspected member, with Lifeguard's timeout, which shrinks as more members accuse it. The
/// struct is packed, because a partition makes half the cluster suspect at once.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
pub(super) struct Suspicion {
    started: Time,
    min: u64,
    /// The id of the first accuser.
    accuser: u64,
    /// The low 32 bits of the id of each further member that has accused the suspect, or 0 for an
    /// unused entry. If two ids share those bits, the second accusation is ignored.
    confirmers: [u32; CONFIRMERS_KEPT],
    /// The maximum timeout, as a multiple of `min`.
    ceiling: u8,
    /// Number of further accusers that reduce the suspicion timeout to `min`.
    needed: u8,
    confirmed: u8,
}

impl Suspicion {
    pub(super) const fn new(now: Time, accuser: u64, min: u64, ceiling: u8, needed: u8) -> Self {
        Self {
            started: now,
            min,
            accuser,
            confirmers: [0; CONFIRMERS_KEPT],
            ceiling,
            needed,
            confirmed: 0,
        }
    }

    /// The time at which the suspect is declared dead. The timeout is max - (max - min) ·
    /// ln(confirmed + 1) / ln(needed + 1), and at least min.
    fn deadline(&self) -> Time {
        let (started, min) = (self.started, self.min);
        let max = min.saturating_mul(u64::from(self.ceiling));
        let share = match self.needed {
            0 => 1.0,
            needed => f64::from(self.confirmed + 1).ln() / f64::from(needed + 1).ln(),
        };
        let nanos = max - ((max - min) as f64 * share.min(1.0)) as u64;
        started.after_nanos(nanos.max(min))
    }

    /// Records a further accusation of the suspect. Returns whether it shortened the timeout, which
    /// it does only if the accuser is new and the timeout is still above its minimum.
    fn confirm(&mut self, accuser: u64) -> bool {
        let (half, first, mut confirmers) = (accuser as u32, self.accuser, self.confirmers);
        let known = accuser == 0 || accuser == first || confirmers.contains(&half);
        if self.confirmed >= self.needed || known {
            return false;
        }
        if let Some(entry) = confirmers.iter_mut().find(|entry| **entry == 0) {
            *entry = half;
        }
        self.confirmers = confirmers;
        self.confirmed += 1;
        true
    }
}

/// All suspected members by slot, and their deadlines in order.
#[derive(Debug, Default)]
pub(super) struct Suspicions {
    by_slot: BySlot<Suspicion>,
    deadlines: BTreeSet<(Time, u32)>,
}

impl Suspicions {
    pub(super) fn start(&mut self, slot: u32, suspicion: Suspicion) {
        self.end(slot);
        self.deadlines.insert((suspicion.deadline(), slot));
        self.by_slot.insert(slot, suspicion);
    }

    pub(super) fn end(&mut self, slot: u32) {
        if let Some(suspicion) = self.by_slot.remove(&slot) {
            self.deadlines.remove(&(suspicion.deadline(), slot));
        }
    }

    /// Records that a member which is not slow itself also suspects the member in `slot`. Returns
    /// whether that shortened the timeout, and so is worth gossiping.
    pub(super) fn confirm(&mut self, slot: u32, accuser: u64) -> bool {
        let Some(suspicion) = self.by_slot.get_mut(&slot) else {
            return false;
        };
        // Compute deadlines only after a change: most accusations are duplicates, and a deadline
        // costs two logarithms.
        let before = *suspicion;
        if !suspicion.confirm(accuser) {
            return false;
        }
        self.deadlines.remove(&(before.deadline(), slot));
        self.deadlines.insert((suspicion.deadline(), slot));
        true
    }

    /// The id of the first accuser of the member in `slot`.
    pub(super) fn accuser(&self, slot: u32) -> Option<u64> {
        self.by_slot.get(&slot).map(|suspicion| suspicion.accuser)
    }

    /// The earliest deadline of any suspicion.
    pub(super) fn next(&self) -> Option<Time> {
        self.deadlines.first().map(|&(time, _)| time)
    }

    /// Returns the slot of a suspect whose timeout has expired, if any.
    pub(super) fn expired(&self, now: Time) -> Option<u32> {
        let &(deadline, slot) = self.deadlines.first()?;
        (deadline <= now).then_some(slot)
    }

    /// Extends all timeouts by `nanos`, after a local stall during which refutations went unread.
    pub(super) fn extend(&mut self, nanos: u64) {
        self.deadlines.clear();
        for (&slot, suspicion) in &mut self.by_slot {
            let started = suspicion.started;
            suspicion.started = started.after_nanos(nanos);
            self.deadlines.insert((suspicion.deadline(), slot));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(suspicions: &Suspicions) -> f64 {
        suspicions.next().unwrap().as_nanos() as f64 / 1e9
    }

    #[test]
    fn g_54_accusations_by_further_members_shorten_the_suspicion_timeout() {
        let mut suspicions = Suspicions::default();
        let second = 1_000_000_000;
        suspicions.start(3, Suspicion::new(Time::ZERO, 1, 5 * second, 6, 3));
        assert_eq!(seconds(&suspicions), 30.0);
        assert!(!suspicions.confirm(3, 1), "the first accuser again");
        assert_eq!(seconds(&suspicions), 30.0);
        assert!(suspicions.confirm(3, 2));
        assert_eq!(seconds(&suspicions), 17.5);
        assert!(suspicions.confirm(3, 4) && suspicions.confirm(3, 5));
        assert_eq!(seconds(&suspicions), 5.0);
        assert!(
            !suspicions.confirm(3, 6),
            "the timeout is already at its minimum"
        );
        assert_eq!(suspicions.expired(Time::from_nanos(5 * second - 1)), None);
        assert_eq!(suspicions.expired(Time::from_nanos(5 * second)), Some(3));
        suspicions.end(3);
        assert_eq!(suspicions.next(), None);
    }

    #[test]
    fn a_local_stall_extends_suspicion_timeouts() {
        let mut suspicions = Suspicions::default();
        suspicions.start(1, Suspicion::new(Time::ZERO, 1, 5, 1, 0));
        suspicions.extend(10);
        assert_eq!(suspicions.next(), Some(Time::from_nanos(15)));
    }

    #[test]
    fn g_54_up_to_four_distinct_members_confirm_a_suspicion_once_each() {
        let mut suspicion = Suspicion::new(Time::ZERO, 1, 5, 6, 4);
        assert!((2..=4).all(|accuser| suspicion.confirm(accuser)));
        assert!(
            ![0, 1, 2, 3, 4]
                .into_iter()
                .any(|accuser| suspicion.confirm(accuser))
        );
        assert!(suspicion.confirm(5) && !suspicion.confirm(6));
        assert_eq!(suspicion.deadline(), Time::from_nanos(5));
    }
}
