//! One process: its engine, its tasks and its lifecycle.

use std::collections::BTreeMap;
use std::rc::Rc;

use ztransport_engine::{NodeKey, Poll, Protocol};
use ztransport_gossip::random::Random;

use super::checker::Checker;
use super::clients::{Caller, Sender};
use super::driver::{AppEvent, Driver, PeerHandle, RequestKey};
use super::identity::Identity;
use super::machine::Machine;
use super::plan::{Plan, ProcessKind};
use super::streaming::{Key, StreamSide};

const MILLI: u64 = 1_000_000;
/// The grace period of a drain before connections are closed by force, as in the Python package's
/// servers.
const DRAIN_NANOS: u64 = 30_000 * MILLI;
const REDIAL_NANOS: u64 = 500 * MILLI;
/// A connection that holds more than this counts as having exercised flow control.
const MUCH_BYTES: u64 = 128 << 10;
/// The bytes that a connection may hold after quiescence: part of a HELLO, because connections are
/// still replaced.
const HELLO_BYTES_MAX: u64 = 256;
const MEMORY_CHECK_NANOS: u64 = 20 * MILLI;

/// A scheduled action of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    Dial(usize),
    SendRequest(usize),
    Cancel(u64),
    Reply(RequestKey),
    Abort(RequestKey),
    Send(usize),
    Register(usize),
    /// Open the next stream of the writer task with this index.
    Open(usize),
    /// Resume a stream's reader after a pause.
    Resume(RequestKey),
    /// Send a recovery probe, which must succeed.
    ProbeRecovery,
    ForceClose,
    Exit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Working,
    /// The process is draining: it starts no new work, and finishes what is running.
    Draining,
    Exited,
}

/// The current workload of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// The full workload.
    Busy,
    /// A light workload without long polls or floods, used during recovery.
    Light,
    /// No new work, used during quiescence.
    Idle,
}

/// A simulated application: one engine, its workload and its scheduled tasks.
pub(super) struct Process {
    pub(super) pid: u32,
    pub(super) slot: u32,
    pub(super) kind: ProcessKind,
    /// The identity that the process claims in its HELLO.
    claim: Identity,
    /// Whether the process dials with Zeebe's protocol, which has no cancellation, confirmations or
    /// streams.
    pub(super) speaks_zeebe: bool,
    pub(super) stage: Stage,
    pub(super) plan: Rc<Plan>,
    pub(super) random: Random,
    pub(super) driver: Driver,
    pub(super) dial_node: NodeKey,
    pub(super) listen_node: Option<NodeKey>,
    /// The slots that the process dials, each with its current peer if it has one.
    pub(super) dials: Vec<(u32, Option<PeerHandle>)>,
    pub(super) activity: Activity,
    pub(super) senders: Vec<Sender>,
    /// The outstanding calls by token, each with its origin and request number.
    pub(super) outstanding: BTreeMap<u64, (Caller, u64)>,
    /// The running handlers, each with its request number.
    pub(super) handling: BTreeMap<RequestKey, u64>,
    pub(super) streams: BTreeMap<Key, StreamSide>,
    /// The workers that are registered at this gateway, each with its open registration call.
    pub(super) workers: Vec<(RequestKey, PeerHandle)>,
    tasks: BTreeMap<(u64, u64), Task>,
    serial: u64,
    /// The time of the next check of the memory invariant.
    next_memory_check: u64,
}

impl Process {
    pub(super) fn new(
        machine: Machine,
        slot: u32,
        kind: ProcessKind,
        claim: Identity,
        plan: &Rc<Plan>,
        random: Random,
    ) -> Process {
        let pid = machine.pid;
        let mut driver = Driver::new(machine);
        let dial_node = driver.open(plan.settings(&claim));
        Process {
            pid,
            slot,
            kind,
            claim,
            speaks_zeebe: false,
            stage: Stage::Working,
            plan: Rc::clone(plan),
            random,
            driver,
            dial_node,
            listen_node: None,
            dials: Vec::new(),
            activity: Activity::Busy,
            senders: Vec::new(),
            outstanding: BTreeMap::new(),
            handling: BTreeMap::new(),
            streams: BTreeMap::new(),
            workers: Vec::new(),
            tasks: BTreeMap::new(),
            serial: 0,
            next_memory_check: 0,
        }
    }

    pub(super) fn listen(&mut self, address: &str) {
        let node = self.driver.open(self.plan.settings(&self.claim));
        let bound = self.driver.engine.listen(node, address);
        bound.expect("the process's own address is free");
        self.listen_node = Some(node);
    }

    pub(super) fn dial(&mut self, now: u64, slot: u32) {
        let index = self.dials.len();
        self.dials.push((slot, None));
        self.schedule(now, 0, Task::Dial(index));
    }

    pub(super) fn schedule(&mut self, now: u64, nanos: u64, task: Task) {
        self.serial += 1;
        self.tasks.insert((now + nanos, self.serial), task);
    }

    /// Runs one event loop iteration: polls the engine and runs due tasks. Returns the time at
    /// which it must run again.
    pub(super) fn run(&mut self, checker: &mut Checker) -> Option<u64> {
        let mut events = Vec::new();
        let more = loop {
            let polled = self.driver.poll(&mut events);
            for text in self.driver.trace.drain(..) {
                checker.log(&format!("  {:?} {}: {text}", self.kind, self.pid));
            }
            for event in events.drain(..) {
                self.on_event(checker, event);
            }
            match polled {
                Poll::Work => {}
                Poll::Idle => break false,
                Poll::Yield => break true,
            }
        };
        self.driver.engine.flush();
        self.do_tasks(checker);
        if self.driver.engine.wants_flush() {
            self.driver.engine.flush();
        }
        if let Some(violation) = self.driver.violation.take() {
            checker.report_violation("answers", &violation);
        }
        if checker.now >= self.next_memory_check {
            self.next_memory_check = checker.now + MEMORY_CHECK_NANOS;
            self.check_memory(checker, self.plan.held_bytes_max());
        }
        match self.tasks.first_key_value() {
            _ if more => Some(checker.now),
            Some(((at, _), _)) => Some(*at),
            None => None,
        }
    }

    fn do_tasks(&mut self, checker: &mut Checker) {
        while let Some(entry) = self.tasks.first_entry() {
            if entry.key().0 > checker.now {
                return;
            }
            let task = entry.remove();
            self.run_task(checker, task);
        }
    }

    fn run_task(&mut self, checker: &mut Checker, task: Task) {
        match task {
            Task::Dial(index) => self.connect(checker, index),
            Task::SendRequest(caller) => self.send_request(checker, caller),
            Task::Cancel(token) => self.cancel_call(checker, token),
            Task::Reply(request) => self.reply(checker, request),
            Task::Abort(request) => self.abort(checker, request),
            Task::Send(sender) => self.send(checker, sender),
            Task::Register(index) => self.register(checker, index),
            Task::Open(writer) => self.open_stream(checker, writer),
            Task::Resume(key) => self.resume_stream(checker, key),
            Task::ProbeRecovery => self.probe_recovery(checker),
            Task::ForceClose => self.force_close(checker),
            Task::Exit => self.stage = Stage::Exited,
        }
    }

    fn connect(&mut self, checker: &mut Checker, index: usize) {
        if self.stage != Stage::Working {
            return;
        }
        let address = address_of(self.dials[index].0);
        let protocol = match self.speaks_zeebe {
            true => Protocol::Zeebe,
            false => Protocol::Zt,
        };
        match self.driver.connect(self.dial_node, &address, protocol) {
            Ok(handle) => self.dials[index].1 = Some(handle),
            Err(_) => self.schedule(checker.now, REDIAL_NANOS, Task::Dial(index)),
        }
    }

    fn on_event(&mut self, checker: &mut Checker, event: AppEvent) {
        match event {
            AppEvent::Up(handle) => self.on_peer_up(checker, handle),
            AppEvent::Gone(handle) => self.on_peer_gone(checker, handle),
            AppEvent::Credit(handle) => self.send_again(checker, handle),
            AppEvent::Request {
                request,
                handle,
                subject,
                payload,
                deadline,
            } => self.serve(checker, request, handle, &subject, &payload, deadline),
            AppEvent::Cancelled(request) => {
                // Cancellation is asynchronous: the handler ends when the event loop next runs it.
                let nanos = self.random.below(3 * MILLI);
                self.schedule(checker.now, nanos, Task::Abort(request));
            }
            AppEvent::Message {
                subject,
                payload,
                credit,
            } => self.on_message(checker, &subject, &payload, credit),
            // Zeebe's protocol has no confirmations or GOAWAY, so any close may lose messages.
            AppEvent::Closed if self.speaks_zeebe => checker.mark_fault(self.slot, checker.now),
            AppEvent::Closed => {}
            AppEvent::Refused => checker.cover("an impostor was refused"),
            AppEvent::Undelivered => checker.excuse_loss(self.slot),
            AppEvent::Stream(key, event) => self.on_stream_event(checker, key, event),
            AppEvent::Ended(token, result) => self.on_call_ended(checker, token, result),
            AppEvent::Drained(node) => self.on_drained(checker, node),
        }
    }

    fn on_peer_up(&mut self, checker: &mut Checker, handle: PeerHandle) {
        checker.cover("a peer was up");
        let dialled = self
            .dials
            .iter()
            .position(|(_, peer)| *peer == Some(handle));
        // Zeebe's protocol carries no identity claims to check.
        if let Some(index) = dialled.filter(|_| !self.speaks_zeebe) {
            checker.check_not_impostor(self.slot, "has dialled");
            checker.check_not_impostor(self.dials[index].0, "was dialled");
        }
        if let (Some(index), ProcessKind::Worker) = (dialled, self.kind) {
            self.schedule(checker.now, 0, Task::Register(index));
        }
    }

    fn on_peer_gone(&mut self, checker: &mut Checker, handle: PeerHandle) {
        let dialled = self
            .dials
            .iter()
            .position(|(_, peer)| *peer == Some(handle));
        if let Some(index) = dialled {
            self.dials[index].1 = None;
            self.schedule(checker.now, REDIAL_NANOS, Task::Dial(index));
        }
    }

    /// Checks that no connection makes this process hold more than `bytes_max`.
    fn check_memory(&self, checker: &mut Checker, bytes_max: u64) {
        for (connection, bytes) in self.driver.held_bytes() {
            checker.cover("a connection was weighed");
            if bytes > bytes_max {
                let (kind, slot) = (self.kind, self.slot);
                let text = format!(
                    "{connection:?} makes the {kind:?} of slot {slot} hold {bytes} bytes of {bytes_max}"
                );
                checker.report_violation("memory", &text);
            } else if bytes > MUCH_BYTES {
                checker.cover("a peer made a node hold much");
            }
        }
    }

    /// Checks for leaks after quiescence: no credit is held, and no call, stream or byte is
    /// pending.
    pub(super) fn check_quiet(&self, checker: &mut Checker) {
        // A Zeebe client that lost power in mid-message leaves a partial message behind, until the
        // timeout for slow messages closes the connection.
        let left = if self.plan.zeebe > 0 {
            self.plan.workload.bytes
        } else {
            0
        };
        self.check_memory(checker, HELLO_BYTES_MAX + left);
        if let Some(found) = self.driver.engine.node_statistics(self.dial_node) {
            checker.check_losses(self.pid, found.protocol.unconfirmed);
            if found.closed.contains_key("certificate_expired") {
                checker.cover("a certificate expired");
            }
        }
        let window = u64::from(self.plan.limits.request_window_count);
        for peer in self.driver.peers() {
            let Some(found) = self.driver.engine.peer_statistics(peer) else {
                continue;
            };
            checker.cover("a peer was looked at after quiet");
            let credit = found.protocol.request_credit;
            let protocol = self.driver.engine.peer_info(peer).map(|info| info.protocol);
            let missing = match protocol {
                Some("zt/1") if self.driver.engine.is_up(peer) => window.saturating_sub(credit),
                _ => 0,
            };
            let left = [
                ("calls wait", found.pending_calls as u64),
                ("bytes wait to be written", found.queue_bytes as u64),
                ("requests have no reply", found.protocol.requests_in_flight),
                ("requests run", found.protocol.requests_running),
                ("streams are open", found.protocol.streams_open),
                ("requests of credit are missing", missing),
            ];
            let Some((what, count)) = left.into_iter().find(|(_, count)| *count > 0) else {
                continue;
            };
            let (kind, slot) = (self.kind, self.slot);
            let text = format!("{count} {what} at the {kind:?} of slot {slot}, with {peer:?}");
            checker.report_violation("credit", &text);
        }
    }

    // Shutdown.

    /// Starts a graceful shutdown, in which running work may finish.
    pub(super) fn leave(&mut self, now: u64) {
        if self.stage != Stage::Working {
            return;
        }
        self.stage = Stage::Draining;
        for (request, _) in std::mem::take(&mut self.workers) {
            self.schedule(now, 0, Task::Reply(request));
        }
        self.drain_next();
        self.schedule(now, DRAIN_NANOS, Task::ForceClose);
    }

    /// Drains the listening node first, then the dialling one: a gateway needs its brokers to
    /// finish its clients' calls.
    fn drain_next(&mut self) {
        let node = self.listen_node.unwrap_or(self.dial_node);
        self.driver.engine.drain_node(node);
    }

    fn on_drained(&mut self, checker: &mut Checker, node: NodeKey) {
        checker.cover("a node was drained");
        self.driver.engine.close_node(node);
        if self.listen_node.take().is_some() {
            return self.drain_next();
        }
        let nanos = self.random.below(50 * MILLI);
        self.schedule(checker.now, nanos, Task::Exit);
    }

    /// Closes all connections by force, after the drain's grace period.
    fn force_close(&mut self, checker: &mut Checker) {
        checker.cover("a node was cut");
        self.driver.engine.close_node(self.dial_node);
        if let Some(listen_node) = self.listen_node {
            self.driver.engine.close_node(listen_node);
        }
        self.schedule(checker.now, MILLI, Task::Exit);
    }
}

/// The stable service address of a slot, which leads to its current process.
pub(super) fn address_of(slot: u32) -> String {
    format!("10.0.{slot}.1:7000")
}
