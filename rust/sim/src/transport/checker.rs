//! The invariant checker: an independent record of what was sent, handled and replied to.

use std::collections::{BTreeMap, BTreeSet};

use ztransport_proto::fault::{FaultCode, Retry};

use super::flows::{Lane, Stream};

const MILLI: u64 = 1_000_000;
/// Deadlines are told in whole milliseconds.
const EARLY_NANOS_MAX: u64 = 2 * MILLI;

/// A call that is answered at once takes so long at most where no fault has touched its ends.
const DELAY_NANOS_MAX: u64 = 2_000 * MILLI;

/// How a call ended for its caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// With the answer to this question.
    Answer(u64),
    /// With an error.
    Error(FaultCode, Retry),
    /// Its caller gave up.
    GivenUp,
    /// Its caller is gone.
    Orphaned,
}

/// A request and its outcome.
#[derive(Debug)]
struct Call {
    caller: u32,
    /// Where the caller is.
    place: u32,
    began: u64,
    timeout: Option<u64>,
    outcome: Option<(u64, Outcome)>,
    /// The place that answers at once, if it was connected.
    answers_at: Option<u32>,
    /// Handlers that ever saw it.
    seen: u32,
    /// Processes in which a handler works on it.
    running: Vec<u32>,
}

/// The history of a run, and its first invariant violation.
#[derive(Debug, Default)]
pub struct Checker {
    pub(super) now: u64,
    calls: BTreeMap<u64, Call>,
    pub(super) lanes: Vec<Lane>,
    pub(super) streams: Vec<Stream>,
    /// Places whose processes claim to be who they are not.
    pub(super) impostors: BTreeSet<u32>,
    /// Until when the processes of a place come and go in order, which harms no message.
    pub(super) changing: BTreeMap<u32, u64>,
    /// Processes whose protocol confirms no one-way messages.
    pub(super) unconfirmed: BTreeSet<u32>,
    /// Until when a fault may harm what is sent from or to a place.
    pub(super) harmed: BTreeMap<u32, u64>,
    /// What was reached, and how often.
    pub marks: BTreeMap<&'static str, u64>,
    /// The first rule that was broken.
    pub broken: Option<String>,
    /// What happened to the cluster, in order.
    pub diary: Vec<String>,
}

impl Checker {
    /// Notes that something was reached.
    pub(super) fn mark(&mut self, what: &'static str) {
        *self.marks.entry(what).or_default() += 1;
    }

    /// Writes down what happened.
    pub(super) fn tell(&mut self, text: &str) {
        let seconds = self.now as f64 / 1e9;
        self.diary.push(format!("{seconds:12.6} {text}"));
    }

    /// Notes that a rule was broken. The first counts.
    pub(super) fn accuse(&mut self, rule: &str, what: &str) {
        let seconds = self.now as f64 / 1e9;
        self.tell(&format!("broken: {rule}: {what}"));
        self.broken
            .get_or_insert_with(|| format!("{rule}: at {seconds:.6} s {what}"));
    }

    /// Who claims what its certificate does not hold gets nothing done.
    pub(super) fn check_standing(&mut self, place: u32, done: &str) {
        if self.impostors.contains(&place) {
            let text = format!("the process of place {place} {done}, and nothing proves its claim");
            self.accuse("identity", &text);
        }
    }

    /// A caller is about to ask. Returns the number of its question.
    pub(super) fn ask(&mut self, caller: u32, place: u32, timeout: Option<u64>) -> u64 {
        let number = self.calls.len() as u64 + 1;
        let call = Call {
            caller,
            place,
            began: self.now,
            timeout,
            outcome: None,
            answers_at: None,
            seen: 0,
            running: Vec::new(),
        };
        self.calls.insert(number, call);
        number
    }

    /// The process of a place that is connected answers a question at once.
    pub(super) fn expect_soon(&mut self, number: u64, place: u32) {
        if let Some(call) = self.calls.get_mut(&number) {
            call.answers_at = Some(place);
        }
    }

    /// A call that no fault has touched ends soon, whatever happens to others.
    fn check_delay(&mut self, number: u64) {
        let Some(call) = self.calls.get(&number) else {
            return;
        };
        let (took, since) = (self.now - call.began, call.began);
        let Some(place) = call.answers_at else {
            return;
        };
        let places = [call.place, place];
        let is_changing = |place| {
            self.changing
                .get(place)
                .is_some_and(|until| *until >= since)
        };
        if self.is_harmed(&places, since) || places.iter().any(is_changing) {
            return;
        }
        self.mark("no fault touched a call");
        if took > DELAY_NANOS_MAX {
            let text = format!(
                "call {number} between places {places:?} took {} ms",
                took / MILLI
            );
            self.accuse("others", &text);
        }
    }

    /// A handler begins to work on a question.
    pub(super) fn begin(&mut self, number: u64, handler: u32) {
        let Some(call) = self.calls.get_mut(&number) else {
            return self.accuse("answers", &format!("nobody asked question {number}"));
        };
        call.seen += 1;
        call.running.push(handler);
        let (outcome, place) = (call.outcome, call.place);
        if call.seen > 1 {
            self.accuse("answers", &format!("question {number} is handled twice"));
        }
        self.check_standing(place, "is served");
        self.check_not_started(number, outcome);
    }

    /// It works on it no longer.
    pub(super) fn stop(&mut self, number: u64, handler: u32) {
        if let Some(call) = self.calls.get_mut(&number)
            && let Some(place) = call.running.iter().position(|owner| *owner == handler)
        {
            call.running.swap_remove(place);
        }
    }

    /// A call has ended for its caller.
    pub(super) fn end(&mut self, number: u64, outcome: Outcome) {
        let now = self.now;
        let Some(call) = self.calls.get_mut(&number) else {
            return;
        };
        let earlier = call.outcome.replace((now, outcome));
        let (began, timeout, caller) = (call.began, call.timeout, call.caller);
        if let Some((_, earlier)) = earlier {
            let text =
                format!("call {number} of process {caller} ended as {earlier:?} and {outcome:?}");
            self.accuse("answers", &text);
        }
        self.mark(name_of(outcome));
        self.check_delay(number);
        match outcome {
            Outcome::Answer(other) if other != number => {
                let text = format!("process {caller} asked {number} and got the answer to {other}");
                self.accuse("answers", &text);
            }
            Outcome::Error(FaultCode::DeadlineExceeded, _) => {
                let due = timeout.map(|timeout| began + timeout);
                if due.is_none_or(|due| now + EARLY_NANOS_MAX < due) {
                    let text = format!(
                        "call {number} of process {caller} exceeded its deadline of {timeout:?} ns after {} ns",
                        now - began
                    );
                    self.accuse("answers", &text);
                }
            }
            _ => {}
        }
        self.check_not_started(number, Some((now, outcome)));
    }

    fn check_not_started(&mut self, number: u64, outcome: Option<(u64, Outcome)>) {
        let Some(call) = self.calls.get(&number).filter(|call| call.seen > 0) else {
            return;
        };
        if let Some((_, Outcome::Error(code, Retry::NotStarted))) = outcome {
            let text = format!(
                "call {number} ended as not started ({code}), and a handler saw it: {call:?}"
            );
            self.accuse("answers", &text);
        }
    }

    /// A process is gone, and with it its calls and its handlers.
    pub(super) fn die(&mut self, owner: u32) {
        let now = self.now;
        for call in self.calls.values_mut() {
            call.running.retain(|handler| *handler != owner);
            if call.caller == owner && call.outcome.is_none() {
                call.outcome = Some((now, Outcome::Orphaned));
            }
        }
    }

    /// After a long quiet time no call waits, and nobody works for callers that are gone.
    pub(super) fn check_quiet(&mut self) {
        let unended = self.calls.iter().find(|(_, call)| call.outcome.is_none());
        if let Some((number, call)) = unended {
            let (began, caller) = (call.began as f64 / 1e9, call.caller);
            let text =
                format!("call {number} of process {caller}, asked at {began:.3} s, never ended");
            self.accuse("answers", &text);
        }
        let mut running = self
            .calls
            .iter()
            .filter(|(_, call)| !call.running.is_empty());
        if let Some((number, call)) = running.next() {
            let text = format!(
                "process {:?} works on question {number} of process {}, which ended as {:?}; so do {} others",
                call.running,
                call.caller,
                call.outcome,
                running.count()
            );
            self.accuse("callers that are gone", &text);
        }
        self.check_lanes();
        self.check_streams();
    }
}

fn name_of(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Answer(_) => "a call was answered",
        Outcome::Error(FaultCode::DeadlineExceeded, _) => "a deadline passed",
        Outcome::Error(_, Retry::NotStarted) => "a call was not started",
        Outcome::Error(..) => "a call failed",
        Outcome::GivenUp => "a caller gave up",
        Outcome::Orphaned => "a caller died",
    }
}
