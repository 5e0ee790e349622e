//! SWIM's failure detector (G-56).
//!
//! In each protocol period the member pings the next target of a shuffled round-robin. Without a
//! timely ack it probes indirectly through a few helpers, and over the transport's connection. A
//! target that has not acknowledged by the end of the period is suspected. The period is extended
//! if the helpers' replies could not arrive within it.

use crate::limits::Settings;
use crate::member::REACH_STREAM;
use crate::random::{Permutation, Random};
use crate::time::Time;
use crate::wire::State;

use super::Node;
use super::input::Origin;
use super::output::{Content, To, Via};

/// The probe in progress.
#[derive(Clone, Debug)]
struct Probe {
    slot: u32,
    sid: u64,
    seq: u32,
    sent: Time,
    /// The time at which to start indirect probes; `None` once they have been sent.
    indirect_at: Option<Time>,
    /// Number of members asked to probe indirectly that have not sent a negative ack. If they stay
    /// silent too, the problem is probably the local member's.
    silent_helpers: u32,
    helpers: u32,
}

/// The probe order and the probe in progress.
#[derive(Clone, Debug)]
pub(super) struct Prober {
    pass: Permutation,
    index: u32,
    current: Option<Probe>,
    /// A suspected member to probe next, ahead of the round-robin order.
    priority_target: Option<u32>,
    next: Time,
    seq: u32,
    /// The longest recent round trip in nanoseconds. It decays by 1/64 with each measurement.
    round_trip: u64,
}

impl Prober {
    /// Schedules the first probe at a random offset, so that members do not probe in lockstep.
    pub(super) fn new(settings: &Settings, random: &mut Random, now: Time) -> Self {
        let interval = u64::from(settings.probe_interval_ms) * 1_000_000;
        Self {
            pass: Permutation::new(1, 0),
            index: 1,
            current: None,
            priority_target: None,
            next: now.after_nanos(random.below(interval)),
            seq: random.word() as u32,
            round_trip: 0,
        }
    }

    /// Allocates the sequence number for a ping.
    pub(super) const fn next_seq(&mut self) -> u32 {
        self.seq = self.seq.wrapping_add(1);
        self.seq
    }

    pub(super) fn deadline(&self) -> Time {
        let indirect_at = self.current.as_ref().and_then(|probe| probe.indirect_at);
        indirect_at.map_or(self.next, |indirect_at| indirect_at.min(self.next))
    }

    /// Records a negative ack from a member that was asked to probe indirectly. It shows that this
    /// helper is reachable, although the target has not responded to it.
    pub(super) fn nack(&mut self, seq: u32) {
        if let Some(probe) = self.current.as_mut().filter(|probe| probe.seq == seq) {
            probe.silent_helpers = probe.silent_helpers.saturating_sub(1);
        }
    }

    /// The direct probe timeout: three times the longest recent round trip, within the configured
    /// bounds.
    fn timeout(&self, settings: &Settings) -> u64 {
        let bounds = (settings.probe_timeout_ms_min, settings.probe_timeout_ms_max);
        let (min, max) = (
            u64::from(bounds.0) * 1_000_000,
            u64::from(bounds.1) * 1_000_000,
        );
        match self.round_trip {
            0 => max,
            longest => (3 * longest).clamp(min, max),
        }
    }

    fn measure(&mut self, nanos: u64) {
        self.round_trip = nanos.max(self.round_trip - self.round_trip / 64);
    }
}

impl Node {
    /// Runs the probe timer. It starts indirect probes if the direct one has timed out. At the end
    /// of a protocol period, it concludes the current probe and starts the next.
    pub(super) fn tick_probe(&mut self, now: Time) {
        if self.leaving {
            self.prober.current = None;
        }
        self.probe_indirectly(now);
        if self.prober.next <= now {
            self.end_probe(now);
            let interval = u64::from(self.settings.probe_interval_ms) * 1_000_000;
            self.prober.next = now.after_nanos(self.health.stretch(interval));
            self.tick_rotation(now);
            self.begin_probe(now);
            self.tick_reachability();
        }
    }

    fn begin_probe(&mut self, now: Time) {
        let Some(slot) = self.next_target(now).filter(|_| !self.leaving) else {
            return;
        };
        let Some(sid) = self.table.get(slot).map(|record| record.sid) else {
            return;
        };
        let seq = self.prober.next_seq();
        let timeout = self.health.stretch(self.prober.timeout(&self.settings));
        self.prober.current = Some(Probe {
            slot,
            sid,
            seq,
            sent: now,
            indirect_at: Some(now.after_nanos(timeout)),
            silent_helpers: 0,
            helpers: 0,
        });
        self.statistics.probes += 1;
        self.send_to_slot(slot, Content::Ping(seq));
    }

    /// Called when another member suspects the member in `slot`. A small sample of members probes
    /// the suspect next, so that a real failure is confirmed quickly at any cluster size, and a
    /// live suspect soon learns that it must refute.
    pub(super) fn maybe_probe_next(&mut self, slot: u32) {
        if self.is_sampled() {
            self.prober.priority_target = Some(slot);
        }
    }

    /// Decides at random whether this member takes an action that only a few members need to take.
    /// In the whole cluster, about twice `Settings::confirmations` members get true.
    pub(super) fn is_sampled(&mut self) -> bool {
        let sample_size = u64::from(2 * self.settings.confirmations);
        self.random.below(self.table.present().max(1).into()) < sample_size
    }

    /// Selects the member to probe: a newly suspected one that was marked to go first, if it is
    /// still suspected, or else the next live member in the round-robin. Each pass over the members
    /// is shuffled again.
    fn next_target(&mut self, now: Time) -> Option<u32> {
        let priority_target = self.prober.priority_target.take();
        let suspected = |record: &crate::member::Record| record.state == State::Suspect;
        if let Some(slot) =
            priority_target.filter(|&slot| self.table.get(slot).is_some_and(suspected))
        {
            return Some(slot);
        }
        for _ in 0..=self.table.slots().saturating_mul(2) {
            if self.prober.index >= self.prober.pass.count() {
                self.reap(now);
                self.prober.pass = Permutation::new(self.table.slots(), self.random.word());
                self.prober.index = 0;
            }
            let slot = self.prober.pass.at(self.prober.index);
            self.prober.index += 1;
            if slot != self.own_slot && self.is_present(slot) {
                return Some(slot);
            }
        }
        None
    }

    fn probe_indirectly(&mut self, now: Time) {
        let due = |probe: &&mut Probe| probe.indirect_at.is_some_and(|at| at <= now);
        let Some(probe) = self.prober.current.as_mut().filter(due) else {
            return;
        };
        probe.indirect_at = None;
        let (slot, sid, seq) = (probe.slot, probe.sid, probe.seq);
        self.allow_time_for_helpers(now);
        let helpers = self.pick_present(self.settings.helpers, Some(slot));
        if let Some(probe) = self.prober.current.as_mut() {
            probe.helpers = helpers.len() as u32;
            probe.silent_helpers = probe.helpers;
        }
        for helper in helpers {
            self.send_to_slot(helper, Content::PingReq(seq, sid));
        }
        let own = self.profile().reach;
        let both = |record: &crate::member::Record| record.profile.reach & own & REACH_STREAM != 0;
        if self.settings.stream_probes && self.table.get(slot).is_some_and(both) {
            self.send_by(Via::Stream, To::Member(slot, sid), Content::Ping(seq));
        }
    }

    /// Extends the period until the helpers' negative acks are due: after their own wait and one
    /// round trip, for which the probe timeout is the bound.
    ///
    /// Otherwise a short period or a long link makes every helper seem silent. The member then
    /// counts itself as slow, its accusations confirm nothing, and a crash is noticed only after
    /// the maximum suspicion timeout.
    fn allow_time_for_helpers(&mut self, now: Time) {
        let nacks_sent = now.after_millis(self.settings.nack_wait_ms());
        let nacks_due = nacks_sent.after_nanos(self.prober.timeout(&self.settings));
        self.prober.next = self.prober.next.max(nacks_due);
    }

    /// Fails a probe that is still unacknowledged at the end of its period, and suspects the
    /// target.
    fn end_probe(&mut self, now: Time) {
        let Some(probe) = self.prober.current.take() else {
            return;
        };
        self.statistics.probes_failed += 1;
        self.health.worsen(match probe.helpers {
            0 => 1,
            _ => probe.silent_helpers,
        });
        let same = |record: &crate::member::Record| record.sid == probe.sid;
        if self.table.get(probe.slot).is_some_and(same) && self.is_present(probe.slot) {
            self.accuse(now, probe.slot);
        }
    }

    pub(super) fn on_ack(&mut self, origin: Origin, seq: u32, digest: u64) {
        let current = self.prober.current.as_ref();
        match current.filter(|probe| probe.seq == seq) {
            Some(probe) => {
                if probe.sid == origin.sid && probe.indirect_at.is_some() {
                    let nanos = origin.now.saturating_since(probe.sent);
                    self.prober.measure(nanos);
                }
                self.prober.current = None;
                self.health.improve();
            }
            None => self.relay_ack(seq),
        }
        self.note_ack(origin);
        self.compare_digest(origin, digest);
    }

    /// Compensates for the local process having stalled for `nanos`, during which acks and
    /// refutations went unread. Without this, it would blame other members for its own delay
    /// (G-55).
    pub(super) fn on_local_stall(&mut self, nanos: u64) {
        self.suspicions.extend(nanos);
        self.prober.current = None;
        self.health.worsen(1);
    }
}
