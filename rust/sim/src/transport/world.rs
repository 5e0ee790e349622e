//! The simulated cluster of one run: starts, runs and restarts its processes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;

use ztransport_gossip::random::{Random, mix};

use super::checker::Checker;
use super::identity::{Certificate, Identity, PresentedCertificate, ProcessKind};
use super::kernel::{Kernel, Machine, SimulatedSocket, SocketState};
use super::plan::{Plan, one_of};
use super::process::{Activity, Process, Stage};

const MILLI: u64 = 1_000_000;
const PORT: u16 = 7_000;
/// Number of cluster positions (slots) that form the *core*: a broker, a gateway and two clients,
/// which must recover after the faults while the other processes keep failing.
pub(super) const CORE: u32 = 4;
/// An idle connection must close within this time after its peer's certificate expires.
const EXPIRED_NANOS_MAX: u64 = 1_000 * MILLI;
/// The time that peers are given to connect to a newly started process.
const STARTUP_NANOS: u64 = 3_000 * MILLI;
/// The virtual time that each clock read costs a process.
const CLOCK_READ_NANOS: u64 = 500;

/// A position in the cluster. It keeps its address when its process restarts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) kind: ProcessKind,
    /// The id of the process that currently runs at this position, and receives its connections.
    pub(super) pid: Option<u32>,
    /// The last octet of the IP address of the machine that hosts this position. Incrementing it
    /// moves the next process to another machine.
    pub(super) machine: u8,
    /// Whether this position's process stays dead or frozen until the last phase of the run.
    pub(super) is_broken: bool,
    /// Whether the processes at this position claim an identity that their certificate does not
    /// have.
    pub(super) is_impostor: bool,
    /// Whether the processes at this position dial with Zeebe's protocol.
    pub(super) speaks_zeebe: bool,
    /// While no process runs at this position, the time at which the next one starts.
    pub(super) restart_at: Option<u64>,
}

/// The cluster, its network and its invariant checker.
pub(super) struct World {
    pub(super) kernel: Rc<RefCell<Kernel>>,
    pub(super) checker: Checker,
    pub(super) plan: Rc<Plan>,
    pub(super) random: Random,
    pub(super) slots: Vec<Slot>,
    pub(super) processes: BTreeMap<u32, Process>,
    pub(super) activity: Activity,
    last_pid: u32,
}

impl World {
    pub(super) fn new(seed: u64, plan: Plan) -> World {
        let mut random = Random::new(mix(seed ^ 0x1D));
        let mut is_impostor = |number| {
            let is_possible = plan.certificates.is_some() && plan.impostors > 0 && number >= CORE;
            is_possible && random.below(plan.impostors) == 0
        };
        let mut zeebe_random = Random::new(mix(seed ^ 0x2EEB));
        let mut is_zeebe = |number, kind: &ProcessKind| {
            let is_possible = plan.zeebe > 0 && number >= CORE;
            let dials = matches!(kind, ProcessKind::Client | ProcessKind::Visitor);
            is_possible && dials && zeebe_random.below(plan.zeebe) == 0
        };
        let slot = |(number, kind): (u32, &ProcessKind)| Slot {
            is_impostor: is_impostor(number),
            speaks_zeebe: is_zeebe(number, kind),
            kind: *kind,
            pid: None,
            machine: 1,
            is_broken: false,
            restart_at: Some(0),
        };
        World {
            kernel: Rc::new(RefCell::new(Kernel::new(seed, plan.network))),
            checker: Checker::default(),
            random: Random::new(mix(seed ^ 0x57_0431)),
            slots: (0..).zip(&plan.kinds).map(slot).collect(),
            processes: BTreeMap::new(),
            activity: Activity::Busy,
            last_pid: 0,
            plan: Rc::new(plan),
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.kernel.borrow().now
    }

    /// Appends a line to the run's trace, at the current time.
    pub(super) fn log(&mut self, text: &str) {
        self.checker.now = self.now();
        self.checker.log(text);
    }

    /// Runs the simulation until `end`, or until an invariant is violated.
    pub(super) fn run(&mut self, end: u64) {
        while self.checker.violation.is_none() {
            let restart_at = self.slots.iter().filter_map(|slot| slot.restart_at).min();
            let until = restart_at.map_or(end, |at| at.min(end));
            let step = self.kernel.borrow_mut().step(until);
            match step {
                Some(Some(pid)) => self.run_process(pid),
                Some(None) => {}
                None if until < end || restart_at == Some(end) => self.start_due(until),
                None => return self.kernel.borrow_mut().wait_until(end),
            }
        }
    }

    fn start_due(&mut self, now: u64) {
        self.kernel.borrow_mut().wait_until(now);
        for slot in 0..self.slots.len() {
            if self.slots[slot].restart_at.is_some_and(|at| at <= now) {
                self.slots[slot].restart_at = None;
                if !self.slots[slot].is_broken {
                    self.start(slot as u32);
                }
            }
        }
    }

    fn run_process(&mut self, pid: u32) {
        let Some(process) = self.processes.get_mut(&pid) else {
            return;
        };
        self.checker.now = self.kernel.borrow().now;
        let next = process.run(&mut self.checker);
        if process.stage == Stage::Exited {
            return self.end_process(pid);
        }
        let mut kernel = self.kernel.borrow_mut();
        kernel.finish_run(pid);
        if let Some(next) = next {
            kernel.run_at(pid, next);
        }
    }

    /// Checks, after the workload has stopped, that no connection is still open although its peer's
    /// certificate has expired.
    pub(super) fn check_certificates(&mut self) {
        let kernel = self.kernel.borrow();
        // Skip the sockets of ended processes: connections that a powered-off machine had not
        // accepted yet stay open forever.
        let is_running = |socket: &&SimulatedSocket| self.processes.contains_key(&socket.pid);
        let open = kernel.sockets.values().filter(is_running);
        let open = open.filter(|socket| socket.state == SocketState::Open);
        let is_over = |certificate: &&PresentedCertificate| {
            certificate.ends_at + EXPIRED_NANOS_MAX < kernel.now
        };
        let found = open.filter_map(|socket| socket.certificate.as_ref().filter(is_over));
        let found = found.map(|certificate| format!("a connection has outlived {certificate:?}"));
        if let Some(text) = found.min() {
            self.checker.report_violation("identity", &text);
        }
    }

    /// The IP address of the machine that currently hosts the cluster position `slot`.
    pub(super) fn ip_of(&self, slot: u32) -> IpAddr {
        let machine = self.slots[slot as usize].machine;
        Ipv4Addr::new(10, 1, slot as u8, machine).into()
    }

    /// Starts a process at the cluster position `slot`. If it is a server, the position's virtual
    /// address is routed to it.
    pub(super) fn start(&mut self, slot: u32) -> u32 {
        self.last_pid += 1;
        let (pid, now, ip) = (self.last_pid, self.now(), self.ip_of(slot));
        self.kernel.borrow_mut().start(pid, CLOCK_READ_NANOS);
        let kernel = Rc::clone(&self.kernel);
        let machine = Machine { kernel, pid, ip };
        let kind = self.slots[slot as usize].kind;
        let random = Random::new(self.random.word());
        let claim = self.certify(pid, slot);
        let mut process = Process::new(machine, slot, kind, claim, &self.plan, random);
        if matches!(kind, ProcessKind::Broker | ProcessKind::Gateway) {
            process.listen(&format!("{ip}:{PORT}"));
            let service = Ipv4Addr::new(10, 0, slot as u8, 1);
            let (service, own) = (service.into(), SocketAddr::new(ip, PORT));
            let mut kernel = self.kernel.borrow_mut();
            kernel.route_service(SocketAddr::new(service, PORT), own);
        }
        process.speaks_zeebe = self.slots[slot as usize].speaks_zeebe;
        for dialled in self.dialled_by(slot, kind) {
            process.dial(now, dialled);
        }
        if matches!(kind, ProcessKind::Client | ProcessKind::Visitor) {
            process.start_workload(now);
        }
        process.activity = self.activity;
        self.checker
            .restarting_until
            .insert(slot, now + STARTUP_NANOS);
        self.processes.insert(pid, process);
        self.slots[slot as usize].pid = Some(pid);
        self.log(&format!("process {pid} starts as {kind:?} at slot {slot}"));
        pid
    }

    /// Issues a process's certificate, and returns the identity that the process will claim.
    fn certify(&mut self, pid: u32, slot: u32) -> Identity {
        let Slot {
            kind,
            is_impostor,
            speaks_zeebe,
            ..
        } = self.slots[slot as usize];
        let identity = Identity::of(kind, slot);
        if let Some(lifetime) = self.plan.certificates {
            let certificate = Certificate {
                identity: identity.clone(),
                lifetime,
                speaks_zeebe,
            };
            let mut kernel = self.kernel.borrow_mut();
            kernel.certificates.insert(pid, certificate);
        }
        if speaks_zeebe {
            self.checker.unconfirmed.insert(pid);
        }
        // Zeebe's protocol carries no identity claim, so its clients cannot be impostors.
        if !is_impostor || speaks_zeebe {
            return identity;
        }
        self.checker.impostors.insert(slot);
        identity.forged(pid)
    }

    /// Selects the cluster positions (slots) that a process dials. Gateways dial all brokers,
    /// clients a gateway and perhaps a broker, workers a gateway, and short-lived clients
    /// (visitors) one of the two.
    fn dialled_by(&mut self, slot: u32, kind: ProcessKind) -> Vec<u32> {
        let all = |kind: ProcessKind| {
            let slots = (0..).zip(&self.slots);
            slots.filter(move |(_, slot)| slot.kind == kind)
        };
        let gateways: Vec<u32> = all(ProcessKind::Gateway)
            .map(|(number, _)| number)
            .collect();
        let brokers: Vec<u32> = all(ProcessKind::Broker).map(|(number, _)| number).collect();
        // The first two clients dial only the first gateway and broker. These four processes must
        // recover from faults, so they may not depend on any other.
        let choice = if slot < CORE { 0 } else { slot as usize };
        let gateway = gateways[choice % gateways.len()];
        let broker = brokers[choice % brokers.len()];
        match kind {
            ProcessKind::Broker => Vec::new(),
            ProcessKind::Gateway => brokers,
            ProcessKind::Worker => vec![gateway],
            ProcessKind::Visitor => vec![one_of(&mut self.random, &[gateway, broker])],
            ProcessKind::Client if self.random.below(2) == 0 => vec![gateway],
            ProcessKind::Client => vec![gateway, broker],
        }
    }

    /// Removes a process that has exited or crashed, closes its sockets, and schedules its
    /// successor.
    pub(super) fn end_process(&mut self, pid: u32) {
        let Some(process) = self.processes.remove(&pid) else {
            return;
        };
        self.checker.now = self.now();
        self.checker.end_process(pid);
        self.log(&format!("process {pid} ends"));
        let slot = process.slot as usize;
        drop(process);
        self.kernel.borrow_mut().stop(pid);
        if self.slots[slot].pid == Some(pid) {
            self.slots[slot].pid = None;
            let pause = self.random.below(3_000 * MILLI);
            self.slots[slot].restart_at = Some(self.now() + pause);
        }
    }
}
