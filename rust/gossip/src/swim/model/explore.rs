//! Searches all interleavings of the membership model, and checks its invariants.

use super::*;

/// A global state: the three members and all messages sent so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct GlobalState {
    subject: Subject,
    observers: [usize; 2],
    sent: u32,
}

impl Explorer {
    fn first(&mut self) -> Result<GlobalState, String> {
        let own = ModelClaim {
            generation: 0,
            incarnation: 0,
            state: State::Alive,
        };
        let mut node = SavedNode::new(9).node();
        node.merge_description(origin(false), &self.generations[0].describe(0));
        let observer = self.number([None; GENERATIONS], &mut node)?;
        self.subjects.insert(own, SavedNode::new(0));
        Ok(GlobalState {
            subject: Subject { up: true, own },
            observers: [observer.0; 2],
            sent: own.bit(self.bounds),
        })
    }

    fn actions(&self, sent: u32, observer: usize) -> Vec<Action> {
        let mut actions = Vec::new();
        for claim in sent_claims(self.bounds, sent) {
            for from_sync in [false, true] {
                actions.push(Action::Receive(claim, from_sync, false));
                let with_description = claim.state == State::Alive;
                actions.extend(with_description.then_some(Action::Receive(claim, from_sync, true)));
            }
        }
        match self.observers[observer]
            .0
            .current
            .map(|current| current.state)
        {
            Some(State::Alive) => actions.push(Action::Suspect),
            Some(State::Suspect) => actions.push(Action::DeclareDead),
            Some(_) if self.bounds.forgets => actions.push(Action::Forget),
            _ => {}
        }
        actions
    }

    fn with_observer_action(
        &mut self,
        state: GlobalState,
        which: usize,
        action: Action,
    ) -> Result<GlobalState, String> {
        let (observer, sent) = self.step(state.observers[which], action)?;
        let mut next = state;
        next.observers[which] = observer;
        next.sent |= sent;
        Ok(next)
    }

    fn with_subject(&self, state: GlobalState, subject: Subject) -> GlobalState {
        let sent = state.sent | subject.own.bit(self.bounds);
        GlobalState {
            subject,
            sent,
            ..state
        }
    }

    fn next(&mut self, state: GlobalState) -> Result<Vec<GlobalState>, String> {
        let mut next = Vec::new();
        for which in 0..2 {
            for action in self.actions(state.sent, state.observers[which]) {
                next.push(self.with_observer_action(state, which, action)?);
            }
        }
        let Subject { up, own } = state.subject;
        let mut subjects: Vec<Subject> = sent_claims(self.bounds, state.sent)
            .map(|claim| self.deliver_to_subject(state.subject, claim))
            .collect();
        if up {
            subjects.push(Subject { up: false, own });
            subjects.push(self.leave(own));
        } else if own.generation + 1 < self.bounds.generations {
            let node = SavedNode::new(own.generation as u64 + 1).node();
            subjects.push(self.subject_state(own.generation + 1, &node));
        }
        next.extend(
            subjects
                .into_iter()
                .map(|subject| self.with_subject(state, subject)),
        );
        // The two observing members are interchangeable, so sorting their states makes mirror
        // images equal and shrinks the search.
        next.iter_mut()
            .for_each(|state| state.observers.sort_unstable());
        Ok(next)
    }

    /// Delivers every report sent so far to every member until nothing changes, and returns that
    /// state.
    fn quiesce(&mut self, mut state: GlobalState) -> Result<GlobalState, String> {
        loop {
            let before = state;
            for claim in sent_claims(self.bounds, before.sent) {
                let subject = self.deliver_to_subject(state.subject, claim);
                state = self.with_subject(state, subject);
                let with_description = claim.state == State::Alive;
                for which in 0..2 {
                    state = self.with_observer_action(
                        state,
                        which,
                        Action::Receive(claim, false, with_description),
                    )?;
                }
            }
            if state == before {
                return Ok(state);
            }
        }
    }

    /// Checks that, if the observed member is running, the two other members eventually agree with
    /// it on whether it is alive or has left.
    fn check(&mut self, state: GlobalState) -> Result<(), String> {
        let Subject { up, own } = state.subject;
        if !up || own.state != State::Left && own.incarnation >= self.bounds.incarnation_max {
            return Ok(());
        }
        let settled = self.quiesce(state)?;
        let forgot = |observer: &Observer| own.state == State::Left && observer.current.is_none();
        for observer in settled.observers.map(|number| self.observers[number].0) {
            if observer.current != Some(settled.subject.own) && !forgot(&observer) {
                return Err(format!(
                    "the refutation does not win: {settled:?}, {observer:?}"
                ));
            }
        }
        Ok(())
    }
}

fn explore(bug: InjectedBug, bounds: Bounds) -> Result<usize, String> {
    let mut explorer = Explorer::new(bug, bounds);
    let first = explorer.first()?;
    let states = explore_states(first, |state| {
        explorer.check(state)?;
        explorer.next(state)
    })?;
    let views = explorer.observers.len();
    println!("{bounds:?}: {states} states of {views} views");
    Ok(states)
}

const WITH_RESTART: Bounds = Bounds {
    incarnation_max: 1,
    generations: 2,
    forgets: false,
};
const WITH_FORGETTING: Bounds = Bounds {
    incarnation_max: 2,
    generations: 1,
    forgets: true,
};

#[test]
#[ignore = "model checker; `make test-all` runs it"]
fn g_30_g_32_g_34_member_states_never_regress_and_refutations_win_in_every_interleaving() {
    for (bounds, states_min) in [(WITH_RESTART, 50_000), (WITH_FORGETTING, 1_500)] {
        let states = explore(InjectedBug::None, bounds).unwrap_or_else(|error| panic!("{error}"));
        assert!(
            states > states_min,
            "too few states were explored: {states}"
        );
    }
}

#[test]
#[ignore = "model checker; `make test-all` runs it"]
fn the_membership_model_check_finds_injected_bugs() {
    for (bug, bounds, words) in [
        (
            InjectedBug::LastWriterWins,
            WITH_RESTART,
            "regressed|undone",
        ),
        (InjectedBug::NeverRefutes, WITH_RESTART, "does not win"),
        (
            InjectedBug::NoTombstones,
            WITH_FORGETTING,
            "regressed|undone",
        ),
    ] {
        let found = explore(bug, bounds).expect_err("the injected bug is found");
        assert!(
            words.split('|').any(|word| found.contains(word)),
            "{bug:?}: {found}"
        );
    }
}
