//! The progress of a key rotation, computed from the view.

use crate::wire::State;

use super::super::Node;
use super::KeyMatch;

/// Maximum number of members that a [`Rotation`] names in each of its lists.
const NAMES_MAX: usize = 32;

/// The progress of a change of the cluster key, as this member sees it. Observers do not count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rotation {
    /// The number (epoch) of the newest installed cluster key.
    pub epoch: u8,
    /// [`Node::epoch_shift`] at the time of this report.
    pub epoch_shift: u8,
    /// The fingerprint of that key; `None` in plaintext.
    pub fingerprint: Option<u64>,
    /// Whether the rotation is in progress here: the old key is still installed. A joiner's
    /// provisional rotation is in progress only once it has a laggard (G-64).
    pub in_progress: bool,
    /// Whether the newest key may be replaced, because it may be wrong: another member has a
    /// different one, or this member has not been able to join.
    pub is_correctable: bool,
    /// Number of members that are alive or suspected, including the local one.
    pub present: u32,
    /// Number of alive or suspected members that have installed the newest cluster key.
    pub installed: u32,
    /// Number of those that have seen all others install it.
    pub ready: u32,
    /// The names of up to 32 members that block the rotation because they are not known to have the
    /// newest key. Those in `mismatched` come first.
    pub laggards: Vec<Box<str>>,
    /// The names of up to 32 members that block the rotation because they have another key for this
    /// epoch.
    pub mismatched: Vec<Box<str>>,
}

impl Node {
    /// Reports the progress of the current key rotation.
    #[must_use]
    pub fn rotation(&self) -> Rotation {
        let epoch = self.keyring.newest();
        let (mut present, mut installed, mut ready) = (0, 0, 0);
        let (mut missing, mut different, mut different_gone) = (vec![], vec![], vec![]);
        let mut may_be_cut_off = false;
        for (_, record) in self.participants() {
            let name = &*record.profile.name;
            present += u32::from(record.state.is_present());
            match (record.state, self.key_match(record)) {
                (State::Dead | State::Left, KeyMatch::Different) => {
                    different_gone.push(name);
                    may_be_cut_off |= record.state == State::Dead;
                }
                (State::Dead | State::Left, _) => {}
                (_, KeyMatch::Different) => different.push(name),
                (_, KeyMatch::Missing | KeyMatch::Unknown) => missing.push(name),
                (_, KeyMatch::Same) => {
                    installed += 1;
                    ready += u32::from(record.profile.ready == epoch);
                }
            }
        }
        let is_rotating = self.is_rotating();
        // If most members had another key and are gone, this one probably has the wrong key, and
        // must stay correctable. Half of them suffice if they may still run, or else both halves
        // of a partition would discard the only key that they share (G-63).
        if is_rotating && different_gone.len() + usize::from(may_be_cut_off) > present as usize {
            different.append(&mut different_gone);
        }
        let may_be_wrong = !different.is_empty() || self.is_alone();
        let retirement = &self.key_retirement;
        let has_laggards = !different.is_empty() || !missing.is_empty();
        let seems_finished = retirement.is_provisional && !retirement.has_resumed && !has_laggards;
        Rotation {
            epoch,
            epoch_shift: self.epoch_shift,
            fingerprint: self.keyring.fingerprint(),
            in_progress: is_rotating && !seems_finished,
            is_correctable: is_rotating && may_be_wrong && retirement.retire_at.is_none(),
            present,
            installed,
            ready,
            laggards: first_names(different.iter().chain(&missing).copied()),
            mismatched: first_names(different.iter().copied()),
        }
    }
}

fn first_names<'a>(names: impl Iterator<Item = &'a str>) -> Vec<Box<str>> {
    names.take(NAMES_MAX).map(Box::from).collect()
}
