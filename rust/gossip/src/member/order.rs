//! The total order that decides which of two conflicting reports (claims) about a member wins
//! (G-31).

use crate::wire::State;

/// The rank of a claim: a report that the member with some name is in some state. A later run of
/// the member (generation) wins; within a generation, leaving is final; then the later incarnation
/// wins, then dead over suspect over alive.
///
/// The order is total, so keeping the maximum is commutative, associative and idempotent: members
/// that have received the same claims agree, regardless of order and repetition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Precedence {
    generation: u64,
    left: bool,
    incarnation: u32,
    state: State,
}

impl Precedence {
    /// Ranks the report that a member is in `state` at this generation and incarnation.
    #[inline]
    #[must_use]
    pub const fn new(generation: u64, incarnation: u32, state: State) -> Self {
        Self {
            generation,
            left: matches!(state, State::Left),
            incarnation,
            state,
        }
    }

    /// Returns the higher of two precedences, which is that of the report to keep.
    #[inline]
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        self.max(other)
    }

    /// The state in which the member is reported to be.
    #[must_use]
    pub const fn state(self) -> State {
        self.state
    }

    /// The member's incarnation number at which it is reported to be in this state.
    #[must_use]
    pub const fn incarnation(self) -> u32 {
        self.incarnation
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<Precedence> {
        let states = [State::Alive, State::Suspect, State::Dead, State::Left];
        let mut all = Vec::new();
        for generation in 0..3 {
            for incarnation in 0..4 {
                all.extend(states.map(|state| Precedence::new(generation, incarnation, state)));
            }
        }
        all
    }

    #[test]
    fn g_30_merging_reports_about_a_member_is_commutative_associative_and_idempotent() {
        let all = all();
        assert_eq!(all.len(), 48);
        for &a in &all {
            assert_eq!(a.merge(a), a);
            for &b in &all {
                assert_eq!(a.merge(b), b.merge(a));
                assert!(
                    a == b || a.merge(b) != a || b.merge(a) != b,
                    "distinct claims never tie"
                );
                for &c in &all {
                    assert_eq!(a.merge(b).merge(c), a.merge(b.merge(c)));
                }
            }
        }
    }

    #[test]
    fn g_31_a_later_run_of_a_member_takes_precedence_and_leaving_is_final_within_a_run() {
        let of = Precedence::new;
        assert!(of(2, 0, State::Alive) > of(1, u32::MAX, State::Left));
        assert!(of(1, 0, State::Left) > of(1, u32::MAX, State::Alive));
        assert!(of(1, 5, State::Alive) > of(1, 4, State::Dead));
        assert!(of(1, 4, State::Dead) > of(1, 4, State::Suspect));
        assert!(of(1, 4, State::Suspect) > of(1, 4, State::Alive));
    }
}
