//! Subjects and their numbers, which each side gives to the names it uses.

use std::collections::HashMap;
use std::sync::Arc;

use crate::flow_control::{Held, Receiver, Sender, Total, Window};

/// Subjects below it are the package's own.
const RESERVED_PREFIX: &str = "zt/";
/// Numbers that are given before one is used again, if the peer allows so many.
const NUMBERS_KEPT: usize = 1_024;
/// Numbers that are tried for another name before one more is given.
const LOOKS_MAX: usize = 64;

fn index_of(number: u16) -> usize {
    usize::from(number).wrapping_sub(1)
}

/// A subject that we use.
#[derive(Debug)]
pub(crate) struct Used {
    name: Arc<str>,
    /// Our messages on it.
    pub(crate) credit: Sender,
}

impl Used {
    fn new(name: &str) -> Self {
        Self {
            name: name.into(),
            credit: Sender::default(),
        }
    }

    /// Whether its messages are the package's own and not the user's.
    fn is_reserved(&self) -> bool {
        self.name.starts_with(RESERVED_PREFIX)
    }
}

/// The subjects that we use; the first has number 1.
#[derive(Debug, Default)]
pub(crate) struct Outgoing {
    numbers: HashMap<Arc<str>, u16>,
    /// The name found last and its number: the next message is often for the same subject.
    last: Option<(Arc<str>, u16)>,
    subjects: Vec<Used>,
    /// A name that gets a number when something is sent on it. Until then its number is 0.
    unnumbered: String,
    /// What was sent on it.
    unsent: Sender,
    /// Subjects with messages that the peer has not consumed, as far as its credit tells.
    unsettled: usize,
    /// Where the next search for a number to use again begins.
    hand: usize,
}

impl Outgoing {
    /// The number of a name that has been announced.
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

    /// The same without remembering it; 0 for a name without a number.
    pub(crate) fn number(&self, name: &str) -> u16 {
        self.numbers.get(name).copied().unwrap_or_default()
    }

    /// Whether a new name may take the number of another one.
    #[must_use]
    pub(crate) fn is_full(&self, max: u32) -> bool {
        self.subjects.len() >= NUMBERS_KEPT.min(max as usize)
    }

    /// Remembers a name until something is sent on number 0.
    pub(crate) fn postpone(&mut self, name: &str) {
        name.clone_into(&mut self.unnumbered);
    }

    /// The name that was remembered.
    pub(crate) fn take_postponed(&mut self) -> String {
        std::mem::take(&mut self.unnumbered)
    }

    /// Gives a name a number: one whose messages are all consumed and that `is_free` of requests, or
    /// the next one. When there are `max` it may have requests. Its former name has no number then.
    pub(crate) fn insert(
        &mut self,
        name: &str,
        max: u32,
        is_free: impl Fn(u16) -> bool,
    ) -> Option<u16> {
        let used = Used::new(name);
        let name = Arc::clone(&used.name);
        let count = self.subjects.len();
        let index = if !self.is_full(max) {
            count
        } else if count < max as usize {
            self.find_settled(LOOKS_MAX, is_free).unwrap_or(count)
        } else {
            let free = self.find_settled(count, is_free);
            free.or_else(|| self.find_settled(count, |_| true))?
        };
        if let Some(former) = self.subjects.get_mut(index) {
            let former = std::mem::replace(former, used);
            self.numbers.remove(&former.name);
            self.last = None;
        } else {
            self.subjects.push(used);
        }
        let number = u16::try_from(index + 1).ok()?;
        self.numbers.insert(name, number);
        Some(number)
    }

    /// The numbers take turns, so that a name keeps its number for as long as possible.
    fn find_settled(&mut self, looks: usize, is_free: impl Fn(u16) -> bool) -> Option<usize> {
        let count = self.subjects.len();
        let mut turns = (self.hand..count).chain(0..self.hand).take(looks);
        let index = turns
            .find(|index| self.subjects[*index].credit.is_settled() && is_free(*index as u16 + 1));
        self.hand = index.map_or(self.hand + looks, |index| index + 1) % count;
        index
    }

    /// Our messages on the subject with this number.
    #[inline]
    pub(crate) fn credit(&self, number: u16) -> &Sender {
        let used = self.subjects.get(index_of(number));
        used.map_or(&self.unsent, |used| &used.credit)
    }

    /// Whether a number stands for a name.
    #[inline]
    #[must_use]
    pub(crate) fn contains(&self, number: u16) -> bool {
        index_of(number) < self.subjects.len() || number == 0 && !self.unnumbered.is_empty()
    }

    /// Whether one more subject may have messages without leaving too few numbers for new names: a
    /// quarter of them is kept for requests and streams.
    #[inline]
    #[must_use]
    pub(crate) fn has_number(&self, max: u32) -> bool {
        self.unsettled < (max - max / 4) as usize
    }

    /// Counts a message as sent.
    #[inline]
    pub(crate) fn spend(&mut self, number: u16, bytes: usize, held: &mut Held) {
        if let Some(used) = self.subjects.get_mut(index_of(number)) {
            self.unsettled += usize::from(used.credit.is_settled());
            used.credit.spend(bytes, held);
        }
    }

    /// Takes a credit for a subject that was announced, as [`Sender::advance`] does.
    pub(crate) fn advance(
        &mut self,
        number: u16,
        credit: Total,
        max: Window,
        held: &mut Held,
    ) -> Option<u64> {
        let used = self.subjects.get_mut(index_of(number))?;
        let was_settled = used.credit.is_settled();
        let messages = used.credit.advance(credit, max, held)?;
        self.unsettled -= usize::from(!was_settled && used.credit.is_settled());
        Some(messages)
    }

    /// Whether the peer has told that it has consumed all messages on the subject with this name.
    #[must_use]
    pub(crate) fn is_settled(&self, name: &str) -> bool {
        let number = self.numbers.get(name);
        number.is_none_or(|number| self.credit(*number).is_settled())
    }

    /// The user's messages that the peer has not consumed, as far as its credit tells.
    #[must_use]
    pub(crate) fn unconsumed(&self) -> u64 {
        let own = self
            .subjects
            .iter()
            .filter(|subject| !subject.is_reserved());
        own.map(|subject| subject.credit.unconsumed()).sum()
    }
}

/// A subject that the peer uses.
#[derive(Debug)]
pub(crate) struct Announced {
    /// Our number for its present name.
    pub(crate) key: u16,
    /// The peer's messages on it.
    pub(crate) credit: Receiver,
}

/// A name that the peer uses, and the number it has on the wire.
#[derive(Debug)]
struct Name {
    text: Box<str>,
    number: u16,
}

/// The subjects that the peer uses. The driver knows their names by keys of ours. They are the
/// peer's numbers until it gives one of them to another name: the former name keeps its key while
/// messages of it may still be on their way to the application.
#[derive(Debug, Default)]
pub(crate) struct Incoming {
    /// By the peer's numbers.
    subjects: Vec<Announced>,
    /// By our keys.
    names: Vec<Name>,
    free: Vec<u16>,
    /// Keys whose names were replaced in this input.
    replaced: Vec<u16>,
}

impl Incoming {
    /// Takes an announcement and returns its key; `None` when the number is neither the next one
    /// nor one whose messages are all consumed, or is above `max`.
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
        let subject = Announced { key, credit };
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

    /// The application has what came before: the keys of replaced names can be given to others,
    /// unless a message that `is_arriving` has one.
    #[inline]
    pub(crate) fn begin_input(&mut self, is_arriving: impl Fn(u16) -> bool) {
        if !self.replaced.is_empty() {
            let free = self.replaced.extract_if(.., |key| !is_arriving(*key));
            self.free.extend(free);
        }
    }

    /// How many keys there are.
    #[inline]
    #[must_use]
    pub(crate) fn len(&self) -> u16 {
        self.names.len() as u16
    }

    /// The name with this key, empty when there is none.
    #[must_use]
    pub(crate) fn name_of(&self, key: u16) -> &str {
        let name = self.names.get(index_of(key));
        name.map_or("", |name| &name.text)
    }

    /// The subject with this number.
    #[inline]
    #[must_use]
    pub(crate) fn get(&self, number: u16) -> Option<&Announced> {
        self.subjects.get(index_of(number))
    }

    /// The subject with this number.
    #[inline]
    pub(crate) fn get_mut(&mut self, number: u16) -> Option<&mut Announced> {
        self.subjects.get_mut(index_of(number))
    }

    /// The peer's number of a name with this key, while it has one.
    #[must_use]
    pub(crate) fn number_of(&self, key: u16) -> Option<u16> {
        let number = self.names.get(index_of(key))?.number;
        self.get(number)
            .is_some_and(|subject| subject.key == key)
            .then_some(number)
    }

    /// Every subject with its number.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (u16, &mut Announced)> {
        (1..).zip(self.subjects.iter_mut())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_14_numbers_ascend_and_are_bounded() {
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
    fn w_14_a_number_is_used_again_when_all_is_consumed() {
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
    fn w_14_a_replaced_name_keeps_its_key_until_the_application_has_its_messages() {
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
        assert_eq!((theirs.len(), theirs.name_of(keys[1])), (3, "e"));
    }
}
