//! An exhaustive check of the precedence order, which decides between conflicting reports (claims)
//! about a member. Two observers track a third member, the subject, which crashes, restarts,
//! refutes and leaves, while messages are lost, duplicated and reordered.

use std::collections::HashSet;

use ztransport_gossip::member::Precedence;
use ztransport_gossip::wire::State;

const GENERATIONS: u64 = 2;
/// The observed member stops refuting suspicions at this incarnation number, which keeps the state
/// space finite.
const LAST_INCARNATION: u32 = 2;
/// `make stress` sets this variable. Without it, the test has a small depth.
const IS_FULL_SCALE: bool = option_env!("ZTRANSPORT_FULL_SCALE").is_some();
const STATES_MIN: usize = 10_000;

/// A report about the observed member's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ModelClaim {
    generation: u64,
    incarnation: u32,
    state: State,
}

impl ModelClaim {
    fn precedence(self) -> Precedence {
        Precedence::new(self.generation, self.incarnation, self.state)
    }

    /// Returns whichever of two reports about a member wins under the production precedence order.
    fn merge(self, other: Self) -> Self {
        let merged = self.precedence().merge(other.precedence());
        if merged == self.precedence() {
            self
        } else {
            other
        }
    }

    fn with(self, state: State) -> Self {
        Self { state, ..self }
    }
}

/// Lists every possible report about the observed member's state.
fn all_claims() -> Vec<ModelClaim> {
    let states = [State::Alive, State::Suspect, State::Dead, State::Left];
    let generations = (0..GENERATIONS)
        .flat_map(|generation| (0..=LAST_INCARNATION).map(move |i| (generation, i)));
    let of = |(generation, incarnation)| {
        states.map(|state| ModelClaim {
            generation,
            incarnation,
            state,
        })
    };
    generations.flat_map(of).collect()
}

/// A set of reports about the observed member, with one bit for each possible report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct ClaimSet(u32);

impl ClaimSet {
    fn add(&mut self, claim: ModelClaim) {
        let incarnations = u64::from(LAST_INCARNATION) + 1;
        let index = claim.generation * incarnations + u64::from(claim.incarnation);
        self.0 |= 1 << (4 * index + claim.state as u64);
    }

    fn each(self) -> impl Iterator<Item = ModelClaim> {
        let all = all_claims().into_iter().enumerate();
        all.filter_map(move |(index, claim)| (self.0 >> index & 1 == 1).then_some(claim))
    }
}

/// The observed member's real state, what each of the two observers believes about it, and all
/// reports sent so far. A sent report may arrive at any time, any number of times, or never.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct GlobalState {
    up: bool,
    own: ModelClaim,
    observed: [ModelClaim; 2],
    sent: ClaimSet,
}

impl GlobalState {
    fn first() -> Self {
        let own = ModelClaim {
            generation: 0,
            incarnation: 0,
            state: State::Alive,
        };
        Self {
            up: true,
            own,
            observed: [own; 2],
            sent: ClaimSet::default(),
        }
        .with_claims_sent()
    }

    fn is_subject_alive(&self) -> bool {
        self.up && self.own.state == State::Alive
    }

    /// Lets all three members gossip: adds what each currently holds about the observed member to
    /// the reports sent.
    fn with_claims_sent(mut self) -> Self {
        self.sent.add(self.own);
        for claim in self.observed {
            self.sent.add(claim);
        }
        self
    }

    fn with_observer(&self, other: usize, claim: ModelClaim) -> Self {
        let mut next = *self;
        next.observed[other] = claim;
        next.with_claims_sent()
    }

    fn with_subject(&self, up: bool, own: ModelClaim) -> Self {
        let mut next = *self;
        (next.up, next.own) = (up, own);
        next.with_claims_sent()
    }

    /// The state after the observed member has refuted `claim` by raising its incarnation number;
    /// `None` unless `claim` is a suspicion or death that it can refute.
    fn refute(&self, claim: ModelClaim) -> Option<Self> {
        let accuses = matches!(claim.state, State::Suspect | State::Dead)
            && (claim.generation, claim.incarnation) == (self.own.generation, self.own.incarnation);
        let refutes = self.is_subject_alive() && self.own.incarnation < LAST_INCARNATION;
        (accuses && refutes).then(|| {
            let incarnation = self.own.incarnation + 1;
            self.with_subject(
                true,
                ModelClaim {
                    incarnation,
                    ..self.own
                },
            )
        })
    }

    /// Lists all successor states.
    fn next(&self) -> Vec<Self> {
        let sent = || self.sent.each();
        let mut next: Vec<Self> = sent().filter_map(|claim| self.refute(claim)).collect();
        for other in 0..2 {
            let observed = self.observed[other];
            let merged = sent().map(|claim| observed.merge(claim));
            next.extend(merged.map(|claim| self.with_observer(other, claim)));
            match observed.state {
                State::Alive => next.push(self.with_observer(other, observed.with(State::Suspect))),
                State::Suspect => next.push(self.with_observer(other, observed.with(State::Dead))),
                State::Dead | State::Left => {}
            }
        }
        if self.is_subject_alive() {
            next.push(self.with_subject(true, self.own.with(State::Left)));
        }
        if self.up {
            next.push(self.with_subject(false, self.own));
        } else if self.own.generation + 1 < GENERATIONS {
            let generation = self.own.generation + 1;
            let restarted = ModelClaim {
                generation,
                incarnation: 0,
                state: State::Alive,
            };
            next.push(self.with_subject(true, restarted));
        }
        next
    }

    /// Delivers every report sent so far to every member until nothing changes, and returns that
    /// state.
    fn quiesce(&self) -> Self {
        let mut settled = *self;
        loop {
            let before = settled;
            for claim in before.sent.each() {
                settled = settled.refute(claim).unwrap_or(settled);
                settled.observed = settled.observed.map(|observed| observed.merge(claim));
            }
            settled = settled.with_claims_sent();
            if settled == before {
                return settled;
            }
        }
    }

    fn check(&self) {
        for observed in self.observed {
            let reached = (observed.generation, observed.incarnation)
                <= (self.own.generation, self.own.incarnation);
            assert!(reached, "an incarnation that was never reached: {self:?}");
            let earlier = observed.generation < self.own.generation;
            assert!(
                observed.state != State::Left || earlier || self.own.state == State::Left,
                "a leave was invented: {self:?}"
            );
        }
        let settled = self.quiesce();
        assert_eq!(
            settled.observed[0], settled.observed[1],
            "the observers converge"
        );
        if self.is_subject_alive() && settled.own.incarnation < LAST_INCARNATION {
            assert_eq!(
                settled.observed[0], settled.own,
                "the refutation wins: {self:?}"
            );
        }
        if self.up && self.own.state == State::Left {
            assert_eq!(settled.observed[0], settled.own, "the leave wins: {self:?}");
        }
    }
}

/// Checks that one step never replaces an observer's record of the member with one of lower
/// precedence, and that only a restart undoes a leave.
fn check_step(before: &GlobalState, after: &GlobalState) {
    for (was, is) in before.observed.into_iter().zip(after.observed) {
        assert!(
            is.precedence() >= was.precedence(),
            "{before:?} to {after:?}"
        );
        let final_leave = was.state != State::Left || is == was || is.generation > was.generation;
        assert!(final_leave, "{before:?} to {after:?}");
        let revived = was.state == State::Dead && is.state == State::Alive;
        let later = (is.generation, is.incarnation) > (was.generation, was.incarnation);
        assert!(!revived || later, "{before:?} to {after:?}");
    }
}

#[test]
#[ignore = "model checker; `make test-all` runs it"]
fn g_30_g_31_two_members_agree_on_a_third_and_never_revert_its_state_in_any_message_order() {
    let mut seen = HashSet::from([GlobalState::first()]);
    let mut frontier = vec![GlobalState::first()];
    while let Some(state) = frontier.pop()
        && (IS_FULL_SCALE || seen.len() <= STATES_MIN)
    {
        state.check();
        for next in state.next() {
            check_step(&state, &next);
            if seen.insert(next) {
                frontier.push(next);
            }
        }
    }
    println!("{} states", seen.len());
    assert!(seen.len() > STATES_MIN, "too few states were explored");
}
