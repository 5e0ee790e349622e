//! The tables that map subject names to the 16-bit numbers used in frames (W-14).
//!
//! Each side numbers the subjects that it sends on. A number can be reassigned to another name, so
//! a connection can use any number of subjects over time.

use std::collections::HashMap;
use std::sync::Arc;

use crate::flow_control::{Held, Receiver, Sender, Total, Window};

/// Subjects with this prefix carry ztransport's internal traffic, such as gossip.
const RESERVED_PREFIX: &str = "zt/";
/// Subject numbers are reassigned to new names only once this many are in use, or as many as the
/// peer allows if that is fewer.
const NUMBERS_KEPT: usize = 1_024;
/// The maximum number of subjects examined in search of a number that can be reassigned, before an
/// unused number is taken instead.
const SEARCH_MAX: usize = 64;

fn index_of(number: u16) -> usize {
    usize::from(number).wrapping_sub(1)
}

/// A subject that we send on.
#[derive(Debug)]
pub(crate) struct OutgoingSubject {
    name: Arc<str>,
    /// The flow-control window of our one-way messages on this subject.
    pub(crate) credit: Sender,
}

impl OutgoingSubject {
    fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            credit: Sender::default(),
        }
    }

    /// Whether the subject carries internal traffic instead of the user's messages.
    fn is_reserved(&self) -> bool {
        self.name.starts_with(RESERVED_PREFIX)
    }
}

/// The subjects that we send on. Numbers start at 1.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    numbers: HashMap<Arc<str>, u16>,
    /// A cache of the last lookup, since consecutive messages often have the same subject.
    last: Option<(Arc<str>, u16)>,
    subjects: Vec<OutgoingSubject>,
    /// The subject name for which the placeholder number 0 was last returned. The name gets a real
    /// number only when a message on it is actually sent.
    unnumbered: String,
    /// An empty flow-control window, which stands in for that of a subject with no number yet.
    unsent: Sender,
    /// The number of subjects with messages that the peer has not credited yet.
    unsettled: usize,
    /// The index at which the next search for a subject number that can be reassigned starts.
    cursor: usize,
}

impl Outgoing {
    /// Looks up the number of an announced subject, and caches the result.
    #[inline]
    #[must_use]
    pub(crate) fn find(&mut self, name: &str) -> Option<u16> {
        if let Some((last, number)) = &self.last
            && **last == *name
        {
            return Some(*number);
        }
        let (name, number) = self.numbers.get_key_value(name)?;
        self.last = Some((Arc::clone(name), *number));
        Some(*number)
    }

    /// Looks up a subject's number without caching; 0 if it has none.
    pub(crate) fn number(&self, name: &str) -> u16 {
        self.numbers.get(name).copied().unwrap_or_default()
    }

    /// Whether the requests on a subject must arrive in order (W-19). Those are the broker's
    /// subjects, whose messages are queued as they arrive: `PLAIN` and `PREFIX` in Python's
    /// `_broker/lane_wire.py`.
    #[must_use]
    pub(crate) fn is_ordered(&self, number: u16) -> bool {
        let subject = self.subjects.get(index_of(number));
        subject.is_some_and(|subject| {
            &*subject.name == "publish" || subject.name.starts_with("zt/publish/")
        })
    }

    /// Whether so many subject numbers are assigned that a new subject should try to reuse one.
    #[must_use]
    pub(crate) fn is_full(&self, max: u32) -> bool {
        self.subjects.len() >= NUMBERS_KEPT.min(max as usize)
    }

    /// Defers giving the subject `name` a number until a message is sent on it. Until then, the
    /// placeholder number 0 stands for it.
    pub(crate) fn postpone(&mut self, name: &str) {
        name.clone_into(&mut self.unnumbered);
    }

    /// Removes and returns the subject name that is waiting for a number, for which the placeholder
    /// 0 has stood so far.
    pub(crate) fn take_postponed(&mut self) -> String {
        std::mem::take(&mut self.unnumbered)
    }

    /// Assigns a number to a new subject, or returns `None` if none is available.
    ///
    /// Once many numbers are in use, this prefers to reassign one that has no uncredited messages
    /// and, according to `is_free`, no outstanding requests. Failing that, it takes an unused
    /// number or, when `max` are assigned, one that still has requests. The former subject loses
    /// its number.
    pub(crate) fn insert(
        &mut self,
        name: &str,
        max: u32,
        is_free: impl Fn(u16) -> bool,
    ) -> Option<u16> {
        let subject = OutgoingSubject::new(name);
        let name = Arc::clone(&subject.name);
        let count = self.subjects.len();
        let index = if !self.is_full(max) {
            count
        } else if count < max as usize {
            self.find_settled(SEARCH_MAX, is_free).unwrap_or(count)
        } else {
            let free = self.find_settled(count, is_free);
            free.or_else(|| self.find_settled(count, |_| true))?
        };
        if let Some(former) = self.subjects.get_mut(index) {
            let former = std::mem::replace(former, subject);
            self.numbers.remove(&former.name);
            self.last = None;
        } else {
            self.subjects.push(subject);
        }
        let number = u16::try_from(index + 1).ok()?;
        self.numbers.insert(name, number);
        Some(number)
    }

    /// Searches up to `tries` subjects for one without uncredited messages, whose number can be
    /// reassigned. The search is round-robin, so that each subject keeps its number for as long as
    /// possible.
    fn find_settled(&mut self, tries: usize, is_free: impl Fn(u16) -> bool) -> Option<usize> {
        let count = self.subjects.len();
        let mut candidates = (self.cursor..count).chain(0..self.cursor).take(tries);
        let index = candidates
            .find(|index| self.subjects[*index].credit.is_settled() && is_free(*index as u16 + 1));
        self.cursor = index.map_or(self.cursor + tries, |index| index + 1) % count;
        index
    }

    /// The flow-control window of the subject with this number.
    #[inline]
    pub(crate) fn credit(&self, number: u16) -> &Sender {
        let subject = self.subjects.get(index_of(number));
        subject.map_or(&self.unsent, |subject| &subject.credit)
    }

    /// Whether `number` is assigned to a subject, or is the placeholder 0 while a subject name is
    /// waiting for its number.
    #[inline]
    #[must_use]
    pub(crate) fn contains(&self, number: u16) -> bool {
        index_of(number) < self.subjects.len() || number == 0 && !self.unnumbered.is_empty()
    }

    /// Whether one more subject may have one-way messages in flight. Such a subject's number cannot
    /// be reassigned, so a quarter of the `max` numbers is kept free for requests and streams.
    #[inline]
    #[must_use]
    pub(crate) fn has_number(&self, max: u32) -> bool {
        self.unsettled < (max - max / 4) as usize
    }

    /// Charges a sent message to the subject's window and to the connection budget.
    #[inline]
    pub(crate) fn spend(&mut self, number: u16, bytes: usize, held: &mut Held) {
        if let Some(subject) = self.subjects.get_mut(index_of(number)) {
            self.unsettled += usize::from(subject.credit.is_settled());
            subject.credit.spend(bytes, held);
        }
    }

    /// Applies a CREDIT frame to a subject, like [`Sender::advance`]. Also returns `None` for an
    /// unassigned number.
    pub(crate) fn advance(
        &mut self,
        number: u16,
        credit: Total,
        max: Window,
        held: &mut Held,
    ) -> Option<u64> {
        let subject = self.subjects.get_mut(index_of(number))?;
        let was_settled = subject.credit.is_settled();
        let messages = subject.credit.advance(credit, max, held)?;
        self.unsettled -= usize::from(!was_settled && subject.credit.is_settled());
        Some(messages)
    }

    /// Whether the peer has credited all messages on the subject `name`.
    #[must_use]
    pub(crate) fn is_settled(&self, name: &str) -> bool {
        let number = self.numbers.get(name);
        number.is_none_or(|number| self.credit(*number).is_settled())
    }

    /// The number of the user's one-way messages that the peer has not credited yet. Internal
    /// subjects are excluded.
    #[must_use]
    pub(crate) fn unconsumed(&self) -> u64 {
        let own = self
            .subjects
            .iter()
            .filter(|subject| !subject.is_reserved());
        own.map(|subject| subject.credit.unconsumed()).sum()
    }
}

/// A subject that the peer sends on.
#[derive(Debug)]
pub(crate) struct IncomingSubject {
    /// The local key by which events refer to the subject's name. It equals the peer's subject
    /// number until the peer starts to reassign numbers.
    pub(crate) key: u16,
    /// The flow-control window of the peer's one-way messages on this subject.
    pub(crate) credit: Receiver,
}

/// A subject name that the peer has announced, and its number on the wire.
#[derive(Debug)]
struct Name {
    text: Box<str>,
    number: u16,
}

/// The subjects that the peer sends on.
///
/// Events refer to a subject by a local *key* instead of the peer's number. The two are equal until
/// the peer reassigns a number. The former name then keeps its key for as long as its messages may
/// still be on their way to the application.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    /// The state of each subject, indexed by the peer's number for it, minus one.
    subjects: Vec<IncomingSubject>,
    /// The subject names, indexed by the local key that events use for them, minus one.
    names: Vec<Name>,
    free: Vec<u16>,
    /// The local keys of subject names whose numbers the peer has reassigned. These keys cannot be
    /// reused yet, because undelivered messages may refer to them.
    replaced: Vec<u16>,
}

impl Incoming {
    /// Handles a SUBJECT frame, which gives `name` a `number`, and returns the local key by which
    /// events will refer to the name. Returns `None` unless `number` is the next unassigned one
    /// within `max`, or one whose messages are all credited.
    pub(crate) fn insert(&mut self, number: u16, name: &str, max: u32) -> Option<u16> {
        let index = index_of(number);
        let is_next = index == self.subjects.len() && index < max as usize;
        let former = self.subjects.get(index);
        if !is_next && !former.is_some_and(|subject| subject.credit.is_settled()) {
            return None;
        }
        self.replaced.extend(former.map(|subject| subject.key));
        let key = self.name(Name {
            text: name.into(),
            number,
        })?;
        let credit = Receiver::default();
        let subject = IncomingSubject { key, credit };
        match self.subjects.get_mut(index) {
            Some(former) => *former = subject,
            None => self.subjects.push(subject),
        }
        Some(key)
    }

    fn name(&mut self, name: Name) -> Option<u16> {
        if let Some(key) = self.free.pop() {
            self.names[index_of(key)] = name;
            return Some(key);
        }
        self.names.push(name);
        u16::try_from(self.names.len()).ok()
    }

    /// Frees the local keys of subject names whose numbers the peer has reassigned. This is safe at
    /// the start of an input, when the application has handled all earlier events. A key stays
    /// reserved while `is_arriving` finds an undelivered message that refers to it.
    #[inline]
    pub(crate) fn begin_input(&mut self, is_arriving: impl Fn(u16) -> bool) {
        if !self.replaced.is_empty() {
            let free = self.replaced.extract_if(.., |key| !is_arriving(*key));
            self.free.extend(free);
        }
    }

    /// The subject name with this key, or an empty string if there is none.
    #[must_use]
    pub(crate) fn name_of(&self, key: u16) -> &str {
        let name = self.names.get(index_of(key));
        name.map_or("", |name| &name.text)
    }

    /// Looks up a subject by the peer's number.
    #[inline]
    #[must_use]
    pub(crate) fn get(&self, number: u16) -> Option<&IncomingSubject> {
        self.subjects.get(index_of(number))
    }

    /// Looks up a subject by the peer's number.
    #[inline]
    pub(crate) fn get_mut(&mut self, number: u16) -> Option<&mut IncomingSubject> {
        self.subjects.get_mut(index_of(number))
    }

    /// The peer's number for the subject that events refer to by the local `key`, or `None` if the
    /// peer has reassigned that number.
    #[must_use]
    pub(crate) fn number_of(&self, key: u16) -> Option<u16> {
        let number = self.names.get(index_of(key))?.number;
        self.get(number)
            .is_some_and(|subject| subject.key == key)
            .then_some(number)
    }

    /// Iterates over all subjects with the peer's numbers for them.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (u16, &mut IncomingSubject)> {
        (1..).zip(self.subjects.iter_mut())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_14_subject_numbers_are_assigned_consecutively_up_to_the_peers_limit() {
        let (mut ours, mut theirs) = (Outgoing::default(), Incoming::default());
        for (number, name) in [(1, "a"), (2, "b")] {
            assert_eq!(ours.insert(name, 2, |_| true), Some(number));
            assert_eq!(theirs.insert(number, name, 2), Some(number));
            assert_eq!(
                (ours.find(name), theirs.name_of(number)),
                (Some(number), name)
            );
        }
        for number in [0, 3, 4] {
            assert_eq!(theirs.insert(number, "c", 2), None, "number {number}");
        }
        assert!(theirs.get(0).is_none() && theirs.get(2).is_some() && theirs.get(3).is_none());
        assert_eq!(theirs.name_of(0), "");
    }

    #[test]
    fn w_14_a_subject_number_is_reused_only_if_its_messages_are_consumed() {
        let (mut ours, mut held) = (Outgoing::default(), Held::default());
        for name in ["a", "b", "c"] {
            ours.insert(name, 3, |_| true).unwrap();
        }
        ours.spend(1, 5, &mut held);
        assert_eq!(
            (ours.insert("d", 3, |_| true), ours.find("b")),
            (Some(2), None)
        );
        assert_eq!(
            (ours.insert("e", 3, |_| true), ours.find("c")),
            (Some(3), None)
        );
        assert_eq!(
            (ours.insert("f", 3, |_| true), ours.find("a")),
            (Some(2), Some(1))
        );
        assert_eq!(ours.insert("g", 3, |number| number == 2), Some(2));
        assert_eq!(ours.insert("h", 3, |_| false), Some(3));
    }

    #[test]
    fn w_14_undelivered_messages_keep_their_subject_name_when_its_number_is_reassigned() {
        let mut theirs = Incoming::default();
        assert_eq!(theirs.insert(1, "a", 1), Some(1));
        assert_eq!(theirs.insert(1, "b", 1), Some(2));
        assert_eq!((theirs.name_of(1), theirs.name_of(2)), ("a", "b"));
        assert_eq!((theirs.number_of(1), theirs.number_of(2)), (None, Some(1)));
        theirs.begin_input(|key| key == 1);
        assert_eq!(theirs.insert(1, "c", 1), Some(3));
        theirs.begin_input(|_| false);
        let keys = ["d", "e"].map(|name| theirs.insert(1, name, 1).unwrap());
        assert!(keys.iter().all(|key| *key <= 2), "{keys:?}");
        assert_eq!((theirs.names.len(), theirs.name_of(keys[1])), (3, "e"));
    }
}
