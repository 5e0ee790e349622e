//! Merges received member records into the member table by Zeebe's rules, with added checks against
//! forged and outdated rumours.

use super::settings::AHEAD_MS_MAX;
use super::{Member, Node};
use crate::kryo::{MemberState, Record};
use crate::swim::EventKind;
use crate::time::Time;

/// Whether a received record was sent by the member that it describes, which decides how far it is
/// trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The member that the record describes sent it, in a request or a reply.
    FirstHand,
    /// The record came from a third member, or from an unauthenticated UDP datagram.
    SecondHand,
}

impl Node {
    /// Merges a received record into the view.
    pub(super) fn merge(&mut self, now: Time, record: Record, source: Source) {
        if self.leaving {
            return;
        }
        let (Some(state), Some(_)) = (record.state, &record.address) else {
            self.statistics.refused += 1;
            return;
        };
        // Incarnation numbers start at the wall-clock time. Reject one far in the future, because
        // the real member could never exceed it to correct a forged record.
        if !(0..=self.wall_now(now) + AHEAD_MS_MAX).contains(&record.incarnation) {
            self.statistics.refused += 1;
        } else if record.id == self.own.id {
            self.on_claim_about_self(now, &record);
        } else if let Some(member) = self.members.get(&record.id) {
            let known = (member.record.incarnation, member.record.timestamp);
            self.merge_known_member(now, record, state, known, source);
        } else if state == MemberState::Alive {
            self.merge_unknown_member(now, record, source);
        }
    }

    /// Adds an unknown member. Zeebe adds any member that is reported alive. Here, if the member
    /// was removed earlier and a third party reports it without a higher incarnation number, it is
    /// probed first, so that a late rumour cannot revive it.
    fn merge_unknown_member(&mut self, now: Time, record: Record, source: Source) {
        if source == Source::SecondHand && self.tombstones.covers(&record.id, record.incarnation) {
            self.statistics.stale += 1;
            self.verify(record, None);
        } else if self.members.len() + 1 >= self.settings.members_max as usize {
            self.statistics.refused += 1;
        } else {
            self.add(now, record);
        }
    }

    fn merge_known_member(
        &mut self,
        now: Time,
        record: Record,
        state: MemberState,
        (incarnation, timestamp): (i64, i64),
        source: Source,
    ) {
        let later = record.incarnation > incarnation;
        let known_state = self.members.get(&record.id).and_then(|m| m.record.state);
        let progressed = record.incarnation == incarnation && Some(state) > known_state;
        match state {
            MemberState::Dead if later || progressed => {
                // Only a member raises its own incarnation number. A death with a higher number
                // therefore comes from that member, and means that it left voluntarily.
                let left = later || source == Source::FirstHand;
                let kind = if left {
                    EventKind::Left
                } else {
                    EventKind::Failed
                };
                if source == Source::SecondHand && known_state == Some(MemberState::Alive) {
                    self.verify(record, Some(kind));
                } else {
                    self.remove(now, &record, kind);
                }
            }
            _ if later => self.replace(now, record),
            MemberState::Suspect if progressed => self.suspect(now, &record.id),
            // The member has restarted, and others relayed its new incarnation with its old address
            // and version. Its own record corrects those.
            _ if source == Source::FirstHand
                && record.incarnation == incarnation
                && record.timestamp > timestamp =>
            {
                self.replace(now, record);
            }
            _ => {}
        }
    }

    /// Probes a member to verify a rumour that it has died, or has returned after its removal.
    /// Zeebe accepts a reported death immediately; here a forged datagram cannot remove a live
    /// member, while a real leave is confirmed by one failed probe.
    fn verify(&mut self, record: Record, removed: Option<EventKind>) {
        if self.begin_check(record, removed) {
            self.statistics.checked += 1;
        }
    }

    fn add(&mut self, now: Time, record: Record) {
        self.events.before_change(&record.id, None);
        self.tombstones.remove(&record.id);
        let index = self.random.below(self.order.len() as u64 + 1) as usize;
        self.order.insert(index, record.id.clone());
        self.enqueue_rumour(now, record.clone());
        let member = Member { record, since: now };
        self.members.insert(member.record.id.clone(), member);
        self.sync.on_members_changed(now);
    }

    /// Replaces a member's record with a newer one. Zeebe's members relay a restarted member with
    /// its old address and version, so those two fields are taken from whichever record has the
    /// later start time.
    fn replace(&mut self, now: Time, mut record: Record) {
        let Some(member) = self.members.get_mut(&record.id) else {
            return;
        };
        let old = &mut member.record;
        self.events.before_change(&record.id, Some(&*old));
        if record.timestamp < old.timestamp {
            record.timestamp = old.timestamp;
            record.address.clone_from(&old.address);
            record.release.clone_from(&old.release);
        }
        if old.state != record.state {
            member.since = now;
            let suspected = record.state == Some(MemberState::Suspect);
            self.statistics.suspicions += u64::from(suspected);
            self.sync.on_members_changed(now);
        }
        *old = record.clone();
        self.enqueue_rumour(now, record);
        self.sync.on_view_changed(now);
    }

    /// Suspects a member in its current incarnation.
    pub(super) fn suspect(&mut self, now: Time, id: &str) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        self.events.before_change(id, Some(&member.record));
        member.record.state = Some(MemberState::Suspect);
        member.since = now;
        self.statistics.suspicions += 1;
        let record = member.record.clone();
        if self.settings.notify_suspect {
            self.send_records(record.address.as_ref(), &[&record]);
        }
        self.enqueue_rumour(now, record);
    }

    /// Removes a member and gossips its death. A tombstone with `record.incarnation` keeps older
    /// rumours from adding it again.
    pub(super) fn remove(&mut self, now: Time, record: &Record, kind: EventKind) {
        let Some(member) = self.members.remove(&record.id) else {
            return;
        };
        self.events.before_change(&record.id, Some(&member.record));
        self.events.ended(&record.id, kind);
        self.statistics.deaths += u64::from(kind == EventKind::Failed);
        self.order.retain(|id| *id != record.id);
        self.tombstones.insert(&record.id, record.incarnation);
        let dead = Record {
            incarnation: record.incarnation,
            state: Some(MemberState::Dead),
            ..member.record
        };
        self.enqueue_rumour(now, dead);
        self.sync.on_members_changed(now);
    }

    /// Removes the members whose suspicion has outlasted the failure timeout.
    pub(super) fn reap(&mut self, now: Time) {
        let timeout = u64::from(self.settings.failure_timeout_ms) * 1_000_000;
        let expired = |member: &&Member| {
            member.record.state == Some(MemberState::Suspect)
                && now.saturating_since(member.since) >= timeout
        };
        let expired = self.members.values().filter(expired);
        let expired: Vec<Record> = expired.map(|member| member.record.clone()).collect();
        for record in expired {
            self.remove(now, &record, EventKind::Failed);
        }
    }

    /// Refutes a report that the local member is suspected or dead, or has a higher incarnation
    /// number than it really has. This happens immediately, whereas Zeebe ignores such a report
    /// until it arrives in a probe.
    pub(super) fn on_claim_about_self(&mut self, now: Time, record: &Record) {
        let accused = record.state.is_some_and(|state| state > MemberState::Alive);
        if record.incarnation > self.own.incarnation {
            self.own.incarnation = record.incarnation + 1;
        } else if accused && record.incarnation == self.own.incarnation {
            self.own.incarnation += 1;
        } else {
            return;
        }
        self.refute(now);
    }

    /// Gossips the local record after its incarnation has been raised.
    pub(super) fn refute(&mut self, now: Time) {
        self.statistics.refutations += 1;
        self.broadcast_pending |= self.settings.broadcast_disputes;
        self.enqueue_rumour(now, self.own.clone());
    }
}
