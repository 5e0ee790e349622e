//! One process: its engine, its tasks and its lifecycle.

mod leaks;
mod one_way;
mod requests;
mod serving;
mod streaming;
mod workload;

use std::collections::BTreeMap;
use std::rc::Rc;

use ztransport_engine::{NodeKey, Poll, Protocol};
use ztransport_gossip::random::Random;

use super::checker::Checker;
use super::driver::{AppEvent, Driver, PeerHandle, RequestKey};
use super::identity::{Identity, ProcessKind};
use super::kernel::Machine;
use super::plan::Plan;
use one_way::Sender;
use requests::Caller;
use streaming::{Key, StreamSide};

const MILLI: u64 = 1_000_000;
/// How long a graceful shutdown may take before connections are closed by force, as in the Python
/// package's servers.
const DRAIN_NANOS: u64 = 30_000 * MILLI;
const REDIAL_NANOS: u64 = 500 * MILLI;
const MEMORY_CHECK_NANOS: u64 = 20 * MILLI;

/// A scheduled action of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Task {
    Dial(usize),
    SendRequest(usize),
    Cancel(u64),
    Reply(RequestKey),
    Abort(RequestKey),
    Send(usize),
    Register(usize),
    /// Lets the client task with this index open its next stream.
    Open(usize),
    /// Resume a stream's reader after a pause.
    Resume(RequestKey),
    /// Sends a request that must succeed, to check that the cluster has recovered from the faults.
    ProbeRecovery,
    ForceClose,
    Exit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    Working,
    /// The process is shutting down gracefully: it starts no new work, and finishes what is
    /// running.
    Draining,
    Exited,
}

/// The current workload of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Activity {
    /// The full workload.
    Busy,
    /// A light workload without long polls or floods, used while the run checks that the cluster
    /// recovers from its faults.
    Light,
    /// No new work, used at the end of a run so that leaks can be detected.
    Idle,
}

/// A simulated application: one engine, its workload and its scheduled tasks.
pub(crate) struct Process {
    pub(crate) pid: u32,
    pub(crate) slot: u32,
    pub(crate) kind: ProcessKind,
    /// The node id and role that the process claims in its HELLO handshake. An impostor's differ
    /// from its certificate's.
    claim: Identity,
    /// Whether the process dials with Zeebe's protocol, which has no cancellation, confirmations or
    /// streams.
    pub(crate) speaks_zeebe: bool,
    pub(crate) stage: Stage,
    pub(crate) plan: Rc<Plan>,
    pub(crate) random: Random,
    pub(crate) driver: Driver,
    pub(crate) dial_node: NodeKey,
    pub(crate) listen_node: Option<NodeKey>,
    /// The cluster positions (slots) of the servers that this process dials, each with the handle
    /// of its peer while it has one.
    pub(crate) dials: Vec<(u32, Option<PeerHandle>)>,
    pub(crate) activity: Activity,
    pub(crate) senders: Vec<Sender>,
    /// The outstanding calls by the driver's token, each with the task that made it and the
    /// invariant checker's number for the request.
    pub(crate) outstanding: BTreeMap<u64, (Caller, u64)>,
    /// The running handlers, each with the invariant checker's number for its request.
    pub(crate) handling: BTreeMap<RequestKey, u64>,
    pub(crate) streams: BTreeMap<Key, StreamSide>,
    /// The workers that are registered at this gateway, each with its open registration call.
    pub(crate) workers: Vec<(RequestKey, PeerHandle)>,
    tasks: BTreeMap<(u64, u64), Task>,
    serial: u64,
    /// The time at which to check next that no connection holds too much memory.
    next_memory_check: u64,
}

impl Process {
    pub(crate) fn new(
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

    pub(crate) fn listen(&mut self, address: &str) {
        let node = self.driver.open(self.plan.settings(&self.claim));
        let bound = self.driver.engine.listen(node, address);
        bound.expect("the process's own address is free");
        self.listen_node = Some(node);
    }

    pub(crate) fn dial(&mut self, now: u64, slot: u32) {
        let index = self.dials.len();
        self.dials.push((slot, None));
        self.schedule(now, 0, Task::Dial(index));
    }

    pub(crate) fn schedule(&mut self, now: u64, nanos: u64, task: Task) {
        self.serial += 1;
        self.tasks.insert((now + nanos, self.serial), task);
    }

    /// Runs one event loop iteration: polls the engine and runs due tasks. Returns the time at
    /// which it must run again.
    pub(crate) fn run(&mut self, checker: &mut Checker) -> Option<u64> {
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
            // Zeebe's protocol has no acknowledgements or GOAWAY, so any close may lose messages.
            // Record the close as a fault, so that the checker excuses such losses.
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
        // An impostor must never get a connection established. Zeebe's protocol is exempt, because
        // its peers do not claim an identity.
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

    /// Starts a graceful shutdown, in which running work may finish.
    pub(crate) fn leave(&mut self, now: u64) {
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

    /// Starts the graceful shutdown of the process's next open node: first the one that accepts
    /// connections, then the one that dials. A gateway needs its connections to brokers until its
    /// clients' calls have finished.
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

    /// Closes all connections by force, because the graceful shutdown has exceeded its time limit.
    fn force_close(&mut self, checker: &mut Checker) {
        checker.cover("a node was cut");
        self.driver.engine.close_node(self.dial_node);
        if let Some(listen_node) = self.listen_node {
            self.driver.engine.close_node(listen_node);
        }
        self.schedule(checker.now, MILLI, Task::Exit);
    }
}

/// The virtual address of the cluster position `slot`. It stays the same across restarts, and leads
/// to the position's current process.
pub(crate) fn address_of(slot: u32) -> String {
    format!("10.0.{slot}.1:7000")
}
