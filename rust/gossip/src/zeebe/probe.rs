//! Round-robin failure detection probes.

use super::request::Pending;
use super::{Node, PROBE_REQUEST};
use crate::kryo::{HostPort, MemberState, Record, decode_boolean, decode_record, encode_record};
use crate::time::Time;

use super::merge::Source;

impl Node {
    /// The seed addresses (Zeebe's contact points) that belong neither to a known member nor to the
    /// local one.
    pub(super) fn unknown_seeds(&self) -> impl Iterator<Item = &HostPort> {
        self.seeds.iter().filter(|seed| {
            let here = |record: &Record| record.address.as_ref() == Some(seed);
            !here(&self.own) && !self.members().any(here)
        })
    }

    /// Probes all seed addresses (Zeebe's contact points), to join the cluster at startup.
    pub(super) fn probe_contact_points(&mut self) {
        let seeds: Vec<HostPort> = self.unknown_seeds().cloned().collect();
        for seed in seeds {
            let record = contact_point(&seed);
            self.send_probe(seed, &record, Pending::ContactPoint);
        }
    }

    pub(super) fn end_contact_probe(&mut self, now: Time, reply: Option<&[u8]>) {
        match reply.and_then(|bytes| decode_record(bytes).ok()) {
            Some(record) => self.merge(now, record, Source::FirstHand),
            None => self.statistics.probes_failed += 1,
        }
    }

    /// Probes the next target in a round-robin over the seed addresses without a known member, and
    /// then the members. The following probe is scheduled when this one completes.
    pub(super) fn tick_probe(&mut self, now: Time) {
        if self.probe_at.is_none_or(|at| now < at) {
            return;
        }
        let mut targets: Vec<Record> = self.unknown_seeds().map(contact_point).collect();
        let members = self.order.iter().filter_map(|id| self.members.get(id));
        targets.extend(members.map(|member| member.record.clone()));
        if targets.is_empty() {
            return self.schedule_probe(now);
        }
        self.probe_index = self.probe_index.wrapping_add(1);
        let target = targets.swap_remove(self.probe_index % targets.len());
        match target.address.clone() {
            Some(to) => {
                self.probe_at = None;
                self.send_probe(to, &target.clone(), Pending::Probe(target));
            }
            None => self.schedule_probe(now),
        }
    }

    fn schedule_probe(&mut self, now: Time) {
        self.probe_at = Some(now.after_millis(self.settings.probe_interval_ms.into()));
    }

    pub(super) fn end_probe(&mut self, now: Time, target: &Record, reply: Option<&[u8]>) {
        if !self.leaving {
            self.schedule_probe(now);
        }
        if !self.merge_probe_reply(now, &target.id, reply) && self.is_current(target) {
            self.probe_indirectly(now, target);
        }
    }

    /// Whether a probed member is still in the member table with the same incarnation number, so
    /// that the probe's result still applies.
    fn is_current(&self, target: &Record) -> bool {
        let known = self.members.get(&target.id);
        known.is_some_and(|member| member.record.incarnation == target.incarnation)
    }

    fn probe_indirectly(&mut self, now: Time, suspect: &Record) {
        let count = self.settings.suspect_probes.saturating_sub(1) as usize;
        let helpers = self.pick(count, Some(&suspect.id));
        if helpers.is_empty() {
            return self.fail(now, suspect);
        }
        let group = self.token;
        for helper in helpers {
            let Some(to) = helper.address else {
                continue;
            };
            let payload = encode_record(suspect);
            let timeout_ms = self.settings.probe_timeout_ms.saturating_mul(2);
            let suspect = suspect.clone();
            let pending = Pending::Indirect { suspect, group };
            self.send_request(to, PROBE_REQUEST, payload, timeout_ms, pending);
        }
    }

    /// Handles the result from one of the members that were asked to probe `suspect`. The first
    /// success ends the indirect probe; the target is suspected only when all of them have failed.
    pub(super) fn end_indirect_probe(
        &mut self,
        now: Time,
        suspect: &Record,
        group: u64,
        reply: Option<&[u8]>,
    ) {
        let reached = reply.is_some_and(|bytes| decode_boolean(bytes) == Ok(true));
        let of_group = |pending: &Pending| match pending {
            Pending::Indirect { group: other, .. } => *other == group,
            _ => false,
        };
        if reached {
            self.pending.retain(|_, pending| !of_group(pending));
        } else if !self.pending.values().any(of_group) {
            self.fail(now, suspect);
        }
    }

    fn fail(&mut self, now: Time, target: &Record) {
        let alive = |record: &Record| record.state == Some(MemberState::Alive);
        let member = self.members.get(&target.id);
        if !self.is_current(target) || member.is_none_or(|member| !alive(&member.record)) {
            return;
        }
        self.suspect(now, &target.id);
        if self.settings.broadcast_updates
            && let Some(member) = self.members.get(&target.id)
        {
            let record = member.record.clone();
            self.broadcast(&record);
        }
    }
}

/// Builds a placeholder record for probing a seed address. The id of the member there is unknown,
/// so the address serves as the id.
fn contact_point(seed: &HostPort) -> Record {
    Record {
        id: format!("{}:{}", seed.name, seed.port),
        address: Some(seed.clone()),
        ..Record::default()
    }
}
