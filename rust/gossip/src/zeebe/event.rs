//! Membership events for the application, coalesced per member.

use std::collections::BTreeMap;

use super::Node;
use crate::kryo::{MemberState, Record};
use crate::swim::EventKind;

/// A change of one member since the last event about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The kind of change.
    pub kind: EventKind,
    /// The member's current record, or its last one if it has been removed.
    pub record: Record,
}

#[derive(Debug)]
struct Entry {
    /// The member's record as last reported to the application, if it was reported.
    reported: Option<Record>,
    /// If the member was removed since the last event, whether it left or failed.
    ended: Option<EventKind>,
}

/// Unreported changes by member. Memory stays bounded if the application does not read.
#[derive(Debug, Default)]
pub(super) struct PendingEvents {
    entries: BTreeMap<String, Entry>,
    queued: Option<Event>,
}

impl PendingEvents {
    /// Saves the record with which the application last saw a member, unless an unreported change
    /// has already saved it. Call this before modifying the member.
    pub(super) fn before_change(&mut self, id: &str, reported: Option<&Record>) {
        if !self.entries.contains_key(id) {
            let reported = reported.cloned();
            let entry = Entry {
                reported,
                ended: None,
            };
            self.entries.insert(id.to_owned(), entry);
        }
    }

    /// Records whether a removed member left or failed. Call `before_change` first.
    pub(super) fn ended(&mut self, id: &str, kind: EventKind) {
        if let Some(entry) = self.entries.get_mut(id) {
            entry.ended = Some(kind);
        }
    }
}

impl Node {
    /// Returns the next membership event. Unread changes of one member are coalesced.
    pub fn poll_event(&mut self) -> Option<Event> {
        if let Some(event) = self.events.queued.take() {
            return Some(event);
        }
        while let Some((id, entry)) = self.events.entries.pop_first() {
            let current = self.members.get(&id).map(|member| &member.record);
            let (first, queued) = compare(entry, current);
            if first.is_some() {
                self.events.queued = queued;
                return first;
            }
            if queued.is_some() {
                return queued;
            }
        }
        None
    }
}

/// Turns the difference between a member's last reported and current record into up to two events:
/// the end of the reported process, if it is gone or has restarted, then the change or arrival of
/// the current one.
fn compare(entry: Entry, current: Option<&Record>) -> (Option<Event>, Option<Event>) {
    let event = |kind, record| Some(Event { kind, record });
    let ended = entry.ended.unwrap_or(EventKind::Failed);
    match (entry.reported, current) {
        (None, None) => (None, None),
        (None, Some(current)) => (None, event(EventKind::Joined, current.clone())),
        (Some(reported), None) => (event(ended, reported), None),
        (Some(reported), Some(current)) if reported.timestamp != current.timestamp => (
            event(ended, reported),
            event(EventKind::Joined, current.clone()),
        ),
        (Some(reported), Some(current)) => {
            let kind = change(&reported, current);
            (None, kind.and_then(|kind| event(kind, current.clone())))
        }
    }
}

fn change(reported: &Record, current: &Record) -> Option<EventKind> {
    if reported.state != current.state && current.state == Some(MemberState::Suspect) {
        return Some(EventKind::Suspected);
    }
    let same = reported.state == current.state
        && reported.properties == current.properties
        && reported.address == current.address
        && reported.release == current.release;
    (!same).then_some(EventKind::Updated)
}
