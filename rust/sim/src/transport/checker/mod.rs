//! The invariant checker: an independent record of what was sent, handled and replied to.

mod one_way;
mod streams;

use std::collections::{BTreeMap, BTreeSet};

use ztransport_proto::fault::{FaultCode, Retry};

use one_way::Lane;
use streams::Stream;

pub(crate) use streams::opposite;

const MILLI: u64 = 1_000_000;
/// A deadline may fire this much early, because deadlines are sent in whole milliseconds.
const EARLY_NANOS_MAX: u64 = 2 * MILLI;

/// The maximum latency of a call whose handler replies immediately, if no fault affects the caller
/// or the server.
const DELAY_NANOS_MAX: u64 = 2_000 * MILLI;

/// The end of a call, as its caller sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A reply arrived. It carries the number of the request that it answers, so that a mix-up can
    /// be detected.
    Reply(u64),
    /// The call failed with this code and retry advice.
    Error(FaultCode, Retry),
    /// The caller cancelled the call.
    Cancelled,
    /// The caller's process crashed or exited before the call ended.
    Orphaned,
}

/// A request and its outcome.
#[derive(Debug)]
struct Call {
    caller: u32,
    /// The caller's position in the cluster (its slot), by which faults are recorded.
    slot: u32,
    began: u64,
    timeout: Option<u64>,
    outcome: Option<(u64, Outcome)>,
    /// The server's position in the cluster (its slot), if the call must end quickly because its
    /// handler replies immediately and its connection is established.
    prompt_server: Option<u32>,
    /// Number of handlers that have started on the request. More than one is a violation.
    handler_runs: u32,
    /// The processes in which a handler is currently running for the request.
    running: Vec<u32>,
}

/// The history of a run, and its first invariant violation.
#[derive(Debug, Default)]
pub struct Checker {
    pub(crate) now: u64,
    calls: BTreeMap<u64, Call>,
    pub(crate) lanes: Vec<Lane>,
    pub(crate) streams: Vec<Stream>,
    /// The cluster positions (slots) whose processes claim an identity that their certificate does
    /// not have.
    pub(crate) impostors: BTreeSet<u32>,
    /// For each cluster position (slot), the time until which a graceful restart of its process may
    /// delay calls. Unlike a fault, such a restart does not excuse lost messages.
    pub(crate) restarting_until: BTreeMap<u32, u64>,
    /// The processes that use Zeebe's protocol. It does not acknowledge one-way messages, so these
    /// senders cannot know how many were lost.
    pub(crate) unconfirmed: BTreeSet<u32>,
    /// For each cluster position (slot), the time until which an injected fault may lose or delay
    /// its traffic.
    pub(crate) faulty_until: BTreeMap<u32, u64>,
    /// How often each fault was injected and each state of interest, such as a cancelled handler,
    /// was reached, by label.
    pub coverage: BTreeMap<&'static str, u64>,
    /// The first invariant violation, if any.
    pub violation: Option<String>,
    /// A readable log of the run's events, in order.
    pub trace: Vec<String>,
}

impl Checker {
    /// Counts that a fault was injected or a state of interest was reached. The label becomes a key
    /// in the JSON file of results.
    pub(crate) fn cover(&mut self, detail: &'static str) {
        *self.coverage.entry(detail).or_default() += 1;
    }

    /// Appends a timestamped line to the trace.
    pub(crate) fn log(&mut self, text: &str) {
        let seconds = self.now as f64 / 1e9;
        self.trace.push(format!("{seconds:12.6} {text}"));
    }

    /// Records an invariant violation. Only the first is kept as the result of the run.
    pub(crate) fn report_violation(&mut self, invariant: &str, detail: &str) {
        let seconds = self.now as f64 / 1e9;
        self.log(&format!("broken: {invariant}: {detail}"));
        self.violation
            .get_or_insert_with(|| format!("{invariant}: at {seconds:.6} s {detail}"));
    }

    /// Reports a violation if the process in `slot` claims an identity that its certificate lacks.
    /// The caller has just seen it succeed at the action `done`, which the engine should have
    /// prevented.
    pub(crate) fn check_not_impostor(&mut self, slot: u32, done: &str) {
        if self.impostors.contains(&slot) {
            let text = format!(
                "the process of slot {slot} {done}, but its certificate does not match its claim"
            );
            self.report_violation("identity", &text);
        }
    }

    /// Records that a fault may lose or delay the traffic of the process at the cluster position
    /// `slot` until the given time.
    pub(crate) fn mark_fault(&mut self, slot: u32, until: u64) {
        let faulty_until = self.faulty_until.entry(slot).or_default();
        *faulty_until = until.max(*faulty_until);
    }

    /// Whether a fault has affected a process at any of the cluster positions `slots`, at or after
    /// the time `since`.
    pub(crate) fn is_affected(&self, slots: &[u32], since: u64) -> bool {
        let mut faulty_until = slots.iter().filter_map(|slot| self.faulty_until.get(slot));
        faulty_until.any(|until| *until >= since)
    }

    /// Records a call that is about to be sent, and returns its unique request number.
    pub(crate) fn begin_call(&mut self, caller: u32, slot: u32, timeout: Option<u64>) -> u64 {
        let number = self.calls.len() as u64 + 1;
        let call = Call {
            caller,
            slot,
            began: self.now,
            timeout,
            outcome: None,
            prompt_server: None,
            handler_runs: 0,
            running: Vec::new(),
        };
        self.calls.insert(number, call);
        number
    }

    /// Requires that a call end within `DELAY_NANOS_MAX`, because the server in `slot` is connected
    /// and its handler replies immediately.
    pub(crate) fn expect_prompt_reply(&mut self, number: u64, slot: u32) {
        if let Some(call) = self.calls.get_mut(&number) {
            call.prompt_server = Some(slot);
        }
    }

    /// Checks that faults elsewhere do not delay a call: if its handler replies immediately, and no
    /// fault or restart affected its caller or server, it must have ended quickly.
    fn check_delay(&mut self, number: u64) {
        let Some(call) = self.calls.get(&number) else {
            return;
        };
        let (took, since) = (self.now - call.began, call.began);
        let Some(slot) = call.prompt_server else {
            return;
        };
        let slots = [call.slot, slot];
        let is_restarting = |slot| {
            self.restarting_until
                .get(slot)
                .is_some_and(|until| *until >= since)
        };
        if self.is_affected(&slots, since) || slots.iter().any(is_restarting) {
            return;
        }
        self.cover("no fault touched a call");
        if took > DELAY_NANOS_MAX {
            let text = format!(
                "call {number} between slots {slots:?} took {} ms",
                took / MILLI
            );
            self.report_violation("others", &text);
        }
    }

    /// Records that a handler has started, and checks that the request was sent and is handled only
    /// once.
    pub(crate) fn begin_handler(&mut self, number: u64, handler: u32) {
        let Some(call) = self.calls.get_mut(&number) else {
            return self.report_violation("answers", &format!("request {number} was never sent"));
        };
        call.handler_runs += 1;
        call.running.push(handler);
        let (outcome, slot) = (call.outcome, call.slot);
        if call.handler_runs > 1 {
            self.report_violation("answers", &format!("request {number} is handled twice"));
        }
        self.check_not_impostor(slot, "is served");
        self.check_not_started(number, outcome);
    }

    /// Records that a handler has finished or was cancelled.
    pub(crate) fn end_handler(&mut self, number: u64, handler: u32) {
        if let Some(call) = self.calls.get_mut(&number)
            && let Some(index) = call.running.iter().position(|pid| *pid == handler)
        {
            call.running.swap_remove(index);
        }
    }

    /// Records a call's outcome. Checks that the call had no earlier outcome, that a reply belongs
    /// to this request, and that a timeout did not fire before the deadline.
    pub(crate) fn end_call(&mut self, number: u64, outcome: Outcome) {
        let now = self.now;
        let Some(call) = self.calls.get_mut(&number) else {
            return;
        };
        let earlier = call.outcome.replace((now, outcome));
        let (began, timeout, caller) = (call.began, call.timeout, call.caller);
        if let Some((_, earlier)) = earlier {
            let text =
                format!("call {number} of process {caller} ended as {earlier:?} and {outcome:?}");
            self.report_violation("answers", &text);
        }
        self.cover(name_of(outcome));
        self.check_delay(number);
        match outcome {
            Outcome::Reply(other) if other != number => {
                let text =
                    format!("process {caller} sent request {number} and got the reply to {other}");
                self.report_violation("answers", &text);
            }
            Outcome::Error(FaultCode::DeadlineExceeded, _) => {
                let due = timeout.map(|timeout| began + timeout);
                if due.is_none_or(|due| now + EARLY_NANOS_MAX < due) {
                    let text = format!(
                        "call {number} of process {caller} exceeded its deadline of {timeout:?} ns after {} ns",
                        now - began
                    );
                    self.report_violation("answers", &text);
                }
            }
            _ => {}
        }
        self.check_not_started(number, Some((now, outcome)));
    }

    fn check_not_started(&mut self, number: u64, outcome: Option<(u64, Outcome)>) {
        let Some(call) = self.calls.get(&number).filter(|call| call.handler_runs > 0) else {
            return;
        };
        if let Some((_, Outcome::Error(code, Retry::NotStarted))) = outcome {
            let text = format!(
                "call {number} ended as not started ({code}), and a handler saw it: {call:?}"
            );
            self.report_violation("answers", &text);
        }
    }

    /// Records that a process has ended, so that its outstanding calls need no result and its
    /// handlers no longer count as running.
    pub(crate) fn end_process(&mut self, pid: u32) {
        let now = self.now;
        for call in self.calls.values_mut() {
            call.running.retain(|handler| *handler != pid);
            if call.caller == pid && call.outcome.is_none() {
                call.outcome = Some((now, Outcome::Orphaned));
            }
        }
    }

    /// Checks, after the workload has stopped and the cluster has settled, that every call has
    /// ended, no handler is running, and no message or stream is unaccounted for.
    pub(crate) fn check_quiet(&mut self) {
        let unended = self.calls.iter().find(|(_, call)| call.outcome.is_none());
        if let Some((number, call)) = unended {
            let (began, caller) = (call.began as f64 / 1e9, call.caller);
            let text =
                format!("call {number} of process {caller}, sent at {began:.3} s, never ended");
            self.report_violation("answers", &text);
        }
        let mut running = self
            .calls
            .iter()
            .filter(|(_, call)| !call.running.is_empty());
        if let Some((number, call)) = running.next() {
            let text = format!(
                "process {:?} works on request {number} of process {}, which ended as {:?}; so do {} others",
                call.running,
                call.caller,
                call.outcome,
                running.count()
            );
            self.report_violation("callers that are gone", &text);
        }
        self.check_lanes();
        self.check_streams();
    }
}

fn name_of(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Reply(_) => "a call was answered",
        Outcome::Error(FaultCode::DeadlineExceeded, _) => "a deadline passed",
        Outcome::Error(_, Retry::NotStarted) => "a call was not started",
        Outcome::Error(..) => "a call failed",
        Outcome::Cancelled => "a caller gave up",
        Outcome::Orphaned => "a caller died",
    }
}
