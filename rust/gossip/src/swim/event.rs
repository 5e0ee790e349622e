//! Membership events for the application.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::member::{Profile, Table};
use crate::wire::State;

use super::Node;

/// The kind of change that an [`Event`] reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The member is new, or has returned after being declared dead.
    Joined,
    /// The member left voluntarily.
    Left,
    /// The member was declared dead, or was replaced by a restarted member with the same name.
    Failed,
    /// The member has failed a probe, and may still refute the suspicion.
    Suspected,
    /// The member proved to be alive after a suspicion, or changed what it advertises, such as its
    /// properties.
    Updated,
    /// The local member has stopped, because another live member keeps using the same name.
    NameLost,
    /// The local member has stopped, because it has only the old cluster key, which the cluster is
    /// about to discard. It was joining, or is an observer.
    KeyRetired,
}

/// A member's net change since its last event. A member that joined and ended in between is
/// reported only as failed or left.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The kind of change.
    pub kind: EventKind,
    /// The name, address and properties of the member that changed.
    pub profile: Arc<Profile>,
}

/// A member's state as it was last reported to the application, kept to compare with its current
/// state.
#[derive(Clone, Debug)]
struct Reported {
    profile: Arc<Profile>,
    state: State,
}

/// One entry per member with unreported changes. Memory stays bounded if the application does not
/// read, and it still learns each member's final state.
#[derive(Debug, Default)]
pub(super) struct PendingEvents {
    changed: BTreeMap<u32, Option<Reported>>,
    queued: Option<Event>,
    /// The event that reports why the local member stopped, if it has.
    own_end: Option<Event>,
}

impl PendingEvents {
    /// Saves the state in which the application last saw the member in `slot`, unless an unreported
    /// change has already saved it. Call this before modifying the member's record.
    pub(super) fn before_change(&mut self, table: &Table, slot: u32) {
        self.changed.entry(slot).or_insert_with(|| {
            table.get(slot).map(|record| Reported {
                profile: Arc::clone(&record.profile),
                state: record.state,
            })
        });
    }

    /// Notes that `slot` now holds a new member, which the application has never seen.
    pub(super) fn before_change_of_new(&mut self, slot: u32) {
        self.changed.entry(slot).or_insert(None);
    }

    fn pop(&mut self, table: &Table, has_departed: bool) -> Option<Event> {
        if let Some(event) = self
            .queued
            .take()
            .or_else(|| self.own_end.take_if(|_| has_departed))
        {
            return Some(event);
        }
        while let Some((slot, reported)) = self.changed.pop_first() {
            let current = table.get(slot).map(|record| Reported {
                profile: Arc::clone(&record.profile),
                state: record.state,
            });
            let (first, queued) = compare(reported, current);
            self.queued = queued;
            if first.is_some() {
                return first;
            }
            if self.queued.is_some() {
                return self.queued.take();
            }
        }
        None
    }
}

/// Turns the difference between a table slot's last reported and current state into up to two
/// events: the failure of a member that the slot no longer holds, then the change or arrival of the
/// member that it holds now.
fn compare(
    reported: Option<Reported>,
    current: Option<Reported>,
) -> (Option<Event>, Option<Event>) {
    let same =
        matches!((&reported, &current), (Some(a), Some(b)) if a.profile.sid == b.profile.sid);
    if same {
        return (
            None,
            reported
                .zip(current)
                .and_then(|(reported, current)| change(&reported, current)),
        );
    }
    let ended = reported.filter(|reported| reported.state.is_present());
    let ended = ended.map(|reported| event(EventKind::Failed, reported.profile));
    let begun = current.map(|current| event(first_event_kind(current.state), current.profile));
    (ended, begun)
}

/// The first event to report for a member that the application has not seen yet. That member may
/// already have died or left.
const fn first_event_kind(state: State) -> EventKind {
    match state {
        State::Alive | State::Suspect => EventKind::Joined,
        State::Left => EventKind::Left,
        State::Dead => EventKind::Failed,
    }
}

fn change(reported: &Reported, current: Reported) -> Option<Event> {
    let kind = match (reported.state.is_present(), current.state) {
        (true, State::Left) => EventKind::Left,
        (true, State::Dead) => EventKind::Failed,
        (false, State::Alive | State::Suspect) => EventKind::Joined,
        (true, State::Suspect) if reported.state == State::Alive => EventKind::Suspected,
        (true, State::Alive) if reported.state == State::Suspect => EventKind::Updated,
        (true, _) if reported.profile != current.profile => EventKind::Updated,
        _ => return None,
    };
    Some(event(kind, current.profile))
}

const fn event(kind: EventKind, profile: Arc<Profile>) -> Event {
    Event { kind, profile }
}

impl Node {
    /// Returns the next membership event. Unread changes of one member are coalesced.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop(&self.table, self.departed)
    }

    /// Sets the event that is reported once the local member has departed.
    pub(super) fn report_end(&mut self, kind: EventKind) {
        let profile = Arc::clone(&self.record().profile);
        self.events.own_end = Some(event(kind, profile));
    }
}
