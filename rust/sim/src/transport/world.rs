//! All processes of one run.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;

use ztransport_gossip::random::{Random, mix};

use super::checker::Checker;
use super::identity::{Certificate, Identity, Shown};
use super::kernel::Kernel;
use super::machine::Machine;
use super::plan::{Plan, ProcessKind, one_of};
use super::process::{Activity, Process, Stage};
use super::socket::{End, Phase};

const MILLI: u64 = 1_000_000;
const PORT: u16 = 7_000;
/// The first places are the core: a broker, a gateway and two clients, healed in the end.
pub(super) const CORE: u32 = 4;
/// An idle connection ends so soon after the certificate of its peer.
const EXPIRED_NANOS_MAX: u64 = 1_000 * MILLI;
/// After a process has started, others find it in this time.
const CHANGE_NANOS: u64 = 3_000 * MILLI;
/// What looking at the clock costs a process of ordinary pace.
const PACE_NANOS: u64 = 500;

/// A position in the cluster. It keeps its address when its process restarts.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) trade: ProcessKind,
    /// The process that its address leads to.
    pub(super) owner: Option<u32>,
    /// How often it moved to another machine.
    pub(super) machine: u8,
    /// Whether it stays as it is for good.
    pub(super) is_broken: bool,
    /// Whether its processes claim to be who they are not.
    pub(super) is_impostor: bool,
    /// Whether its processes dial with Zeebe's protocol.
    pub(super) speaks_zeebe: bool,
    /// When a process starts here again.
    pub(super) returns: Option<u64>,
}

/// The cluster, its network and its invariant checker.
pub(super) struct World {
    pub(super) kernel: Rc<RefCell<Kernel>>,
    pub(super) checker: Checker,
    pub(super) plan: Rc<Plan>,
    pub(super) random: Random,
    pub(super) places: Vec<Place>,
    pub(super) processes: BTreeMap<u32, Process>,
    pub(super) activity: Activity,
    owners: u32,
}

impl World {
    pub(super) fn new(seed: u64, plan: Plan) -> World {
        let mut random = Random::new(mix(seed ^ 0x1D));
        let mut lies = |number| {
            let is_possible = plan.certificates.is_some() && plan.impostors > 0 && number >= CORE;
            is_possible && random.below(plan.impostors) == 0
        };
        let mut dice = Random::new(mix(seed ^ 0x2EEB));
        let mut is_zeebe = |number, trade: &ProcessKind| {
            let is_possible = plan.zeebe > 0 && number >= CORE;
            let dials = matches!(trade, ProcessKind::Client | ProcessKind::Visitor);
            is_possible && dials && dice.below(plan.zeebe) == 0
        };
        let place = |(number, trade): (u32, &ProcessKind)| Place {
            is_impostor: lies(number),
            speaks_zeebe: is_zeebe(number, trade),
            trade: *trade,
            owner: None,
            machine: 1,
            is_broken: false,
            returns: Some(0),
        };
        World {
            kernel: Rc::new(RefCell::new(Kernel::new(seed, plan.paths))),
            checker: Checker::default(),
            random: Random::new(mix(seed ^ 0x57_0431)),
            places: (0..).zip(&plan.trades).map(place).collect(),
            processes: BTreeMap::new(),
            activity: Activity::Busy,
            owners: 0,
            plan: Rc::new(plan),
        }
    }

    pub(super) fn now(&self) -> u64 {
        self.kernel.borrow().now
    }

    /// Writes down what happened.
    pub(super) fn tell(&mut self, text: &str) {
        self.checker.now = self.now();
        self.checker.tell(text);
    }

    /// Lets everything happen up to a time, or to the first broken rule.
    pub(super) fn run(&mut self, end: u64) {
        while self.checker.broken.is_none() {
            let returns = self.places.iter().filter_map(|place| place.returns).min();
            let until = returns.map_or(end, |at| at.min(end));
            let step = self.kernel.borrow_mut().step(until);
            match step {
                Some(Some(owner)) => self.run_process(owner),
                Some(None) => {}
                None if until < end || returns == Some(end) => self.start_due(until),
                None => return self.kernel.borrow_mut().wait_until(end),
            }
        }
    }

    fn start_due(&mut self, now: u64) {
        self.kernel.borrow_mut().wait_until(now);
        for place in 0..self.places.len() {
            if self.places[place].returns.is_some_and(|at| at <= now) {
                self.places[place].returns = None;
                if !self.places[place].is_broken {
                    self.start(place as u32);
                }
            }
        }
    }

    fn run_process(&mut self, owner: u32) {
        let Some(process) = self.processes.get_mut(&owner) else {
            return;
        };
        self.checker.now = self.kernel.borrow().now;
        let next = process.run(&mut self.checker);
        if process.stage == Stage::Over {
            return self.end(owner);
        }
        let mut kernel = self.kernel.borrow_mut();
        kernel.rest(owner);
        if let Some(next) = next {
            kernel.run_at(owner, next);
        }
    }

    /// While all is quiet nothing keeps a connection from ending with its certificate.
    pub(super) fn check_certificates(&mut self) {
        let kernel = self.kernel.borrow();
        // Nobody closes what waited at the listener of a machine that lost its power.
        let lives = |end: &&End| self.processes.contains_key(&end.owner);
        let open = kernel.ends.values().filter(lives);
        let open = open.filter(|end| end.phase == Phase::Open);
        let is_over = |shown: &&Shown| shown.ends_at + EXPIRED_NANOS_MAX < kernel.now;
        let found = open.filter_map(|end| end.shown.as_ref().filter(is_over));
        let found = found.map(|shown| format!("a connection has outlived {shown:?}"));
        if let Some(text) = found.min() {
            self.checker.accuse("identity", &text);
        }
    }

    // Processes come and go.

    /// The address of a machine at a place.
    pub(super) fn ip_of(&self, place: u32) -> IpAddr {
        let machine = self.places[place as usize].machine;
        Ipv4Addr::new(10, 1, place as u8, machine).into()
    }

    /// Starts a process, to which the place's address leads from now on.
    pub(super) fn start(&mut self, place: u32) -> u32 {
        self.owners += 1;
        let (owner, now, ip) = (self.owners, self.now(), self.ip_of(place));
        self.kernel.borrow_mut().start(owner, PACE_NANOS);
        let kernel = Rc::clone(&self.kernel);
        let machine = Machine { kernel, owner, ip };
        let trade = self.places[place as usize].trade;
        let random = Random::new(self.random.word());
        let claim = self.certify(owner, place);
        let mut process = Process::new(machine, place, trade, claim, &self.plan, random);
        if matches!(trade, ProcessKind::Broker | ProcessKind::Gateway) {
            process.listen(&format!("{ip}:{PORT}"));
            let service = Ipv4Addr::new(10, 0, place as u8, 1);
            let (service, own) = (service.into(), SocketAddr::new(ip, PORT));
            let mut kernel = self.kernel.borrow_mut();
            kernel.lead(SocketAddr::new(service, PORT), own);
        }
        process.speaks_zeebe = self.places[place as usize].speaks_zeebe;
        for dialled in self.dialled_by(place, trade) {
            process.dial(now, dialled);
        }
        if matches!(trade, ProcessKind::Client | ProcessKind::Visitor) {
            process.hire(now);
        }
        process.activity = self.activity;
        self.checker.changing.insert(place, now + CHANGE_NANOS);
        self.processes.insert(owner, process);
        self.places[place as usize].owner = Some(owner);
        self.tell(&format!(
            "process {owner} starts as {trade:?} at place {place}"
        ));
        owner
    }

    /// Gives a process its certificate. Returns who it says it is.
    fn certify(&mut self, owner: u32, place: u32) -> Identity {
        let Place {
            trade,
            is_impostor,
            speaks_zeebe,
            ..
        } = self.places[place as usize];
        let identity = Identity::of(trade, place);
        if let Some(lifetime) = self.plan.certificates {
            let certificate = Certificate {
                identity: identity.clone(),
                lifetime,
                speaks_zeebe,
            };
            let mut kernel = self.kernel.borrow_mut();
            kernel.certificates.insert(owner, certificate);
        }
        if speaks_zeebe {
            self.checker.unconfirmed.insert(owner);
        }
        // Zeebe's protocol claims nothing.
        if !is_impostor || speaks_zeebe {
            return identity;
        }
        self.checker.impostors.insert(place);
        identity.feigned(owner)
    }

    /// Gateways dial all brokers. Clients dial one gateway and perhaps a broker, workers a gateway.
    fn dialled_by(&mut self, place: u32, trade: ProcessKind) -> Vec<u32> {
        let all = |trade: ProcessKind| {
            let places = (0..).zip(&self.places);
            places.filter(move |(_, place)| place.trade == trade)
        };
        let gateways: Vec<u32> = all(ProcessKind::Gateway)
            .map(|(number, _)| number)
            .collect();
        let brokers: Vec<u32> = all(ProcessKind::Broker).map(|(number, _)| number).collect();
        // Those of the core depend on nobody else.
        let choice = if place < CORE { 0 } else { place as usize };
        let gateway = gateways[choice % gateways.len()];
        let broker = brokers[choice % brokers.len()];
        match trade {
            ProcessKind::Broker => Vec::new(),
            ProcessKind::Gateway => brokers,
            ProcessKind::Worker => vec![gateway],
            ProcessKind::Visitor => vec![one_of(&mut self.random, &[gateway, broker])],
            ProcessKind::Client if self.random.below(2) == 0 => vec![gateway],
            ProcessKind::Client => vec![gateway, broker],
        }
    }

    /// A process has ended, one way or another. Its kernel closes its sockets.
    pub(super) fn end(&mut self, owner: u32) {
        let Some(process) = self.processes.remove(&owner) else {
            return;
        };
        self.checker.now = self.now();
        self.checker.die(owner);
        self.tell(&format!("process {owner} ends"));
        let place = process.place as usize;
        drop(process);
        self.kernel.borrow_mut().stop(owner);
        if self.places[place].owner == Some(owner) {
            self.places[place].owner = None;
            let pause = self.random.below(3_000 * MILLI);
            self.places[place].returns = Some(self.now() + pause);
        }
    }
}
