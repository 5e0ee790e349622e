//! Checks random sequences of operations against a model made of maps and queues. Messages arrive
//! once and in order, every request gets one outcome, every refusal is followed by a credit event,
//! and a lost connection reports exactly the outstanding requests.

use std::collections::VecDeque;

use proptest::prelude::Strategy;
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use ztransport_proto::{Event, Retry};

use crate::operations::{Operation, SUBJECTS, limits, operations};
use crate::support::pattern;
use crate::world::{World, nth};

/// A fixed seed, so that every run tests the same sequences.
const SEED: [u8; 32] = *b"ztransport proto model test v1..";
/// `make stress` sets this variable. Without it, the test has a small depth.
const IS_FULL_SCALE: bool = option_env!("ZTRANSPORT_FULL_SCALE").is_some();
const CASES: u32 = if IS_FULL_SCALE { 200 } else { 8 };

impl World {
    /// Checks the events that both connections have produced against the model of their expected
    /// state.
    pub(crate) fn check_events(&mut self) {
        for side in 0..2 {
            for event in self.end(side).take_events() {
                self.check(side, event);
            }
        }
    }

    fn check(&mut self, side: usize, event: Event) {
        let size = |bytes: usize| (bytes >= 8).then_some(bytes);
        let our = &mut self.sides[side];
        match event {
            Event::Send {
                subject, payload, ..
            } => {
                let expected = our.expected.get_mut(&subject).and_then(VecDeque::pop_front);
                assert_eq!(expected, size(payload.len()));
                assert_eq!(payload.as_slice(&[])[8..], pattern(payload.len())[8..]);
                our.held
                    .entry(subject)
                    .or_default()
                    .push_back(payload.len());
            }
            Event::Request { id, payload, .. } => {
                let token = u64::from_le_bytes(payload.as_slice(&[])[..8].try_into().unwrap());
                assert!(our.seen.insert(token) && our.running.insert(id, token).is_none());
            }
            Event::Cancelled { id } => assert!(our.running.contains_key(&id)),
            Event::Reply { token, payload } => {
                assert!(our.waiting.remove(&token).is_some());
                assert_eq!(our.replies.remove(&token), Some(payload.len()));
                assert_eq!(payload.as_slice(&[])[8..], pattern(payload.len())[8..]);
            }
            Event::Fault { token, .. } | Event::Expired { token } => {
                assert!(our.waiting.remove(&token).is_some());
            }
            Event::SubjectCredit { subject } => drop(our.refused_subjects.remove(&subject)),
            Event::RequestCredit => our.refused_request = false,
            other => self.check_stream(side, other),
        }
    }

    fn check_stream(&mut self, side: usize, event: Event) {
        let our = &mut self.sides[side];
        match event {
            Event::StreamOpened { id, .. } => drop(our.streams.entry(id).or_default()),
            Event::StreamData { id, payload } => {
                let stream = our.streams.get_mut(&id).unwrap();
                let expected = our.arriving.get_mut(&id).and_then(VecDeque::pop_front);
                assert_eq!(expected, Some(payload.len()));
                stream.held.push_back(payload.len());
            }
            Event::StreamEnd { id } => {
                assert!(our.arriving.get(&id).is_none_or(VecDeque::is_empty));
            }
            Event::StreamAcknowledged { id, count } => {
                let stream = our.streams.get_mut(&id).unwrap();
                assert!(stream.acknowledged < count && count <= stream.sent);
                stream.acknowledged = count;
            }
            Event::StreamCredit { id } => drop(our.refused_streams.remove(&id)),
            Event::StreamClosed { id } => {
                let stream = our.streams.remove(&id).unwrap();
                assert!(stream.finished && our.arriving.get(&id).is_none_or(VecDeque::is_empty));
                assert_eq!(stream.sent, stream.acknowledged);
            }
            Event::StreamReset { id, .. } => {
                our.streams.remove(&id);
                our.refused_streams.remove(&id);
            }
            other => panic!("{other:?}"),
        }
    }

    /// Replies to all requests, consumes all messages and finishes all streams. Then asserts that
    /// nothing is left in flight or blocked.
    fn settle(&mut self) {
        for _ in 0..40 {
            for side in 0..2 {
                (0..4).for_each(|pick| self.consume(side, pick));
                (0..8).for_each(|pick| self.finish_if_open(side, pick));
                (1..=SUBJECTS).for_each(|subject| self.release(side, subject));
                while !self.sides[side].running.is_empty() {
                    self.reply(side, 0, 10, false);
                }
                self.deliver(side, usize::MAX);
            }
            self.advance(500);
        }
        [0, 1, 0]
            .into_iter()
            .for_each(|side| self.deliver(side, usize::MAX));
        for side in 0..2 {
            let our = &self.sides[side];
            assert!(
                our.waiting.is_empty() && our.streams.is_empty(),
                "side {side} has work left"
            );
            assert!(
                our.expected.values().all(VecDeque::is_empty),
                "side {side} lost a message"
            );
            assert!(our.refused_subjects.is_empty() && our.refused_streams.is_empty());
            assert!(!our.refused_request, "side {side} never got request credit");
            let connection = &self.end(side).connection;
            assert!(connection.is_drained(), "{:?}", connection.statistics());
            let found = connection.statistics();
            let whole = (limits().shares().all() / 2, 0);
            assert_eq!((found.request_credit_bytes, found.held_bytes), whole);
            assert_eq!(
                connection.statistics().unconfirmed,
                0,
                "side {side} unconfirmed"
            );
            assert_eq!(
                connection.statistics().ignored_ids,
                0,
                "side {side} ignored"
            );
        }
    }

    fn finish_if_open(&mut self, side: usize, pick: usize) {
        let open = nth(&self.sides[side].streams, pick)
            .filter(|id| !self.sides[side].streams[id].finished);
        if open.is_some() {
            self.finish(side, pick);
        }
    }

    /// Simulates the loss of the connection. Asserts that exactly the outstanding requests are
    /// reported, and that none which reached the peer is reported as safe to retry.
    fn lose(&mut self) {
        for side in 0..2 {
            let lost = self.end(side).connection.take_outstanding();
            let tokens: Vec<u64> = self.sides[side].waiting.keys().copied().collect();
            let mut reported: Vec<u64> = lost.iter().map(|(token, _)| *token).collect();
            reported.sort_unstable();
            assert_eq!(reported, tokens);
            let safe = lost.iter().filter(|(_, retry)| *retry == Retry::NotStarted);
            assert!(
                safe.clone()
                    .all(|(token, _)| !self.sides[1 - side].seen.contains(token))
            );
        }
    }
}

fn run(strategy: impl Strategy<Value = Vec<(usize, Operation)>>, end: fn(&mut World)) {
    let config = Config {
        cases: CASES,
        failure_persistence: None,
        ..Config::default()
    };
    let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &SEED);
    let outcome = TestRunner::new_with_rng(config, rng).run(&strategy, |operations| {
        let mut world = World::new();
        for (side, operation) in operations {
            world.apply(side, operation);
        }
        end(&mut world);
        Ok(())
    });
    if let Err(failure) = outcome {
        panic!("seed {SEED:?}: {failure}");
    }
}

#[test]
#[ignore = "model checker; `make test-all` runs it"]
fn w_60_random_operations_lose_no_message_and_leave_no_sender_blocked() {
    run(operations(), World::settle);
}

#[test]
#[ignore = "model checker; `make test-all` runs it"]
fn a_lost_connection_reports_exactly_the_requests_that_still_awaited_a_reply() {
    run(operations(), World::lose);
}
