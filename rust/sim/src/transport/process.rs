//! One process: its engine, its tasks and its lifecycle.

use std::collections::BTreeMap;
use std::rc::Rc;

use ztransport_engine::{NodeKey, Poll, Protocol};
use ztransport_gossip::random::Random;

use super::checker::Checker;
use super::clients::{Asker, Sender};
use super::driver::{AppEvent, Asked, Driver, Link};
use super::identity::Identity;
use super::machine::Machine;
use super::plan::{Plan, ProcessKind};
use super::streaming::{Key, Part};

const MILLI: u64 = 1_000_000;
/// How long a process waits for what runs before it cuts it, as the programs of the package do.
const DRAIN_NANOS: u64 = 30_000 * MILLI;
const REDIAL_NANOS: u64 = 500 * MILLI;
/// So much shows that windows are put to the test.
const MUCH_BYTES: u64 = 128 << 10;
/// After quiet no more than part of a greeting is arriving: connections are replaced now and then.
const HELLO_BYTES_MAX: u64 = 256;
const WEIGH_NANOS: u64 = 20 * MILLI;

/// A scheduled action of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    Dial(usize),
    Ask(usize),
    GiveUp(u64),
    Answer(Asked),
    Abort(Asked),
    Send(usize),
    Register(usize),
    /// Open the next stream.
    Open(usize),
    /// A reader that has paused goes on.
    Resume(Asked),
    /// Ask what must be answered.
    Try,
    Cut,
    Exit,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Working,
    /// It takes nothing new and finishes what runs.
    Leaving,
    Over,
}

/// The current workload of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    /// Everything.
    Busy,
    /// Nothing that takes long.
    Brief,
    /// Nothing.
    Silent,
}

/// A process and its state.
pub(super) struct Process {
    pub(super) owner: u32,
    pub(super) place: u32,
    pub(super) trade: ProcessKind,
    /// Who it says it is.
    claim: Identity,
    /// Whether it dials with Zeebe's protocol, which cannot cancel, confirm or stream.
    pub(super) speaks_zeebe: bool,
    pub(super) stage: Stage,
    pub(super) plan: Rc<Plan>,
    pub(super) random: Random,
    pub(super) driver: Driver,
    pub(super) back: NodeKey,
    pub(super) front: Option<NodeKey>,
    /// Whom it dials, by place, and the peers behind their addresses.
    pub(super) dials: Vec<(u32, Option<Link>)>,
    pub(super) activity: Activity,
    pub(super) senders: Vec<Sender>,
    /// Calls by token: who asked and the number of the question.
    pub(super) asked: BTreeMap<u64, (Asker, u64)>,
    /// Handlers that run, by request, with the number of the question.
    pub(super) handling: BTreeMap<Asked, u64>,
    pub(super) streams: BTreeMap<Key, Part>,
    /// Workers that have registered here.
    pub(super) workers: Vec<(Asked, Link)>,
    tasks: BTreeMap<(u64, u64), Task>,
    serial: u64,
    /// When it is looked at what others make it hold.
    weighed_at: u64,
}

impl Process {
    pub(super) fn new(
        machine: Machine,
        place: u32,
        trade: ProcessKind,
        claim: Identity,
        plan: &Rc<Plan>,
        random: Random,
    ) -> Process {
        let owner = machine.owner;
        let mut driver = Driver::new(machine);
        let back = driver.open(plan.settings(&claim));
        Process {
            owner,
            place,
            trade,
            claim,
            speaks_zeebe: false,
            stage: Stage::Working,
            plan: Rc::clone(plan),
            random,
            driver,
            back,
            front: None,
            dials: Vec::new(),
            activity: Activity::Busy,
            senders: Vec::new(),
            asked: BTreeMap::new(),
            handling: BTreeMap::new(),
            streams: BTreeMap::new(),
            workers: Vec::new(),
            tasks: BTreeMap::new(),
            serial: 0,
            weighed_at: 0,
        }
    }

    pub(super) fn listen(&mut self, address: &str) {
        let node = self.driver.open(self.plan.settings(&self.claim));
        let bound = self.driver.engine.listen(node, address);
        bound.expect("an address of one's own is free");
        self.front = Some(node);
    }

    pub(super) fn dial(&mut self, now: u64, place: u32) {
        let index = self.dials.len();
        self.dials.push((place, None));
        self.later(now, 0, Task::Dial(index));
    }

    pub(super) fn later(&mut self, now: u64, nanos: u64, task: Task) {
        self.serial += 1;
        self.tasks.insert((now + nanos, self.serial), task);
    }

    /// Does everything that there is to do now. Returns when to go on at the latest.
    pub(super) fn run(&mut self, checker: &mut Checker) -> Option<u64> {
        let mut news = Vec::new();
        let more = loop {
            let polled = self.driver.poll(&mut news);
            for text in self.driver.diary.drain(..) {
                checker.tell(&format!("  {:?} {}: {text}", self.trade, self.owner));
            }
            for said in news.drain(..) {
                self.hear(checker, said);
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
        if let Some(offence) = self.driver.offence.take() {
            checker.accuse("answers", &offence);
        }
        if checker.now >= self.weighed_at {
            self.weighed_at = checker.now + WEIGH_NANOS;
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
            self.act(checker, task);
        }
    }

    fn act(&mut self, checker: &mut Checker, task: Task) {
        match task {
            Task::Dial(index) => self.connect(checker, index),
            Task::Ask(caller) => self.ask(checker, caller),
            Task::GiveUp(token) => self.give_up(checker, token),
            Task::Answer(asked) => self.answer(checker, asked),
            Task::Abort(asked) => self.abort(checker, asked),
            Task::Send(sender) => self.send(checker, sender),
            Task::Register(index) => self.register(checker, index),
            Task::Open(writer) => self.open_stream(checker, writer),
            Task::Resume(key) => self.resume_stream(checker, key),
            Task::Try => self.try_core(checker),
            Task::Cut => self.cut(checker),
            Task::Exit => self.stage = Stage::Over,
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
        match self.driver.connect(self.back, &address, protocol) {
            Ok(link) => self.dials[index].1 = Some(link),
            Err(_) => self.later(checker.now, REDIAL_NANOS, Task::Dial(index)),
        }
    }

    fn hear(&mut self, checker: &mut Checker, news: AppEvent) {
        match news {
            AppEvent::Up(link) => self.is_up(checker, link),
            AppEvent::Gone(link) => self.is_gone(checker, link),
            AppEvent::Room(link) => self.send_again(checker, link),
            AppEvent::Request {
                asked,
                link,
                subject,
                payload,
                deadline,
            } => self.serve(checker, asked, link, &subject, &payload, deadline),
            AppEvent::Cancelled(asked) => {
                // A cancelled task ends when the loop comes to it.
                let nanos = self.random.below(3 * MILLI);
                self.later(checker.now, nanos, Task::Abort(asked));
            }
            AppEvent::Message {
                subject,
                payload,
                place,
            } => self.take(checker, &subject, &payload, place),
            // Nothing confirms what was on its way, and a listener cannot say that it closes.
            AppEvent::Closed if self.speaks_zeebe => checker.harm(self.place, checker.now),
            AppEvent::Closed => {}
            AppEvent::Refused => checker.mark("an impostor was refused"),
            AppEvent::Undelivered => checker.lose(self.place),
            AppEvent::Stream(key, news) => self.hear_stream(checker, key, news),
            AppEvent::Ended(token, result) => self.ended(checker, token, result),
            AppEvent::Drained(node) => self.drained(checker, node),
        }
    }

    fn is_up(&mut self, checker: &mut Checker, link: Link) {
        checker.mark("a peer was up");
        let dialled = self.dials.iter().position(|(_, peer)| *peer == Some(link));
        // Zeebe's listeners claim nothing.
        if let Some(index) = dialled.filter(|_| !self.speaks_zeebe) {
            checker.check_standing(self.place, "has dialled");
            checker.check_standing(self.dials[index].0, "was dialled");
        }
        if let (Some(index), ProcessKind::Worker) = (dialled, self.trade) {
            self.later(checker.now, 0, Task::Register(index));
        }
    }

    fn is_gone(&mut self, checker: &mut Checker, link: Link) {
        let dialled = self.dials.iter().position(|(_, peer)| *peer == Some(link));
        if let Some(index) = dialled {
            self.dials[index].1 = None;
            self.later(checker.now, REDIAL_NANOS, Task::Dial(index));
        }
    }

    /// No connection makes this process hold more than that.
    fn check_memory(&self, checker: &mut Checker, bytes_max: u64) {
        for (connection, bytes) in self.driver.held_bytes() {
            checker.mark("a connection was weighed");
            if bytes > bytes_max {
                let (trade, place) = (self.trade, self.place);
                let text = format!(
                    "{connection:?} makes the {trade:?} of place {place} hold {bytes} bytes of {bytes_max}"
                );
                checker.accuse("memory", &text);
            } else if bytes > MUCH_BYTES {
                checker.mark("a peer made a node hold much");
            }
        }
    }

    /// Nothing is left of any work: no credit is held, and nothing waits.
    pub(super) fn check_quiet(&self, checker: &mut Checker) {
        // A client of Zeebe's that lost its power in a message has left its part: nothing but the pace of
        // that message ends the connection.
        let left = if self.plan.zeebe > 0 {
            self.plan.workload.bytes
        } else {
            0
        };
        self.check_memory(checker, HELLO_BYTES_MAX + left);
        if let Some(found) = self.driver.engine.node_statistics(self.back) {
            checker.check_losses(self.owner, found.protocol.unconfirmed);
            if found.closed.contains_key("certificate_expired") {
                checker.mark("a certificate expired");
            }
        }
        let window = u64::from(self.plan.limits.request_window_count);
        for peer in self.driver.peers() {
            let Some(found) = self.driver.engine.peer_statistics(peer) else {
                continue;
            };
            checker.mark("a peer was looked at after quiet");
            let credit = found.protocol.request_credit;
            let protocol = self.driver.engine.peer_info(peer).map(|info| info.protocol);
            let missing = match protocol {
                Some("zt/1") if self.driver.engine.is_up(peer) => window.saturating_sub(credit),
                _ => 0,
            };
            let left = [
                ("calls wait", found.pending_calls as u64),
                ("bytes wait to be written", found.queue_bytes as u64),
                ("requests have no answer", found.protocol.requests_in_flight),
                ("requests run", found.protocol.requests_running),
                ("streams are open", found.protocol.streams_open),
                ("requests of credit are missing", missing),
            ];
            let Some((what, count)) = left.into_iter().find(|(_, count)| *count > 0) else {
                continue;
            };
            let (trade, place) = (self.trade, self.place);
            let text = format!("{count} {what} at the {trade:?} of place {place}, with {peer:?}");
            checker.accuse("credit", &text);
        }
    }

    // Leaving.

    /// The program ends in order: what runs may finish.
    pub(super) fn leave(&mut self, now: u64) {
        if self.stage != Stage::Working {
            return;
        }
        self.stage = Stage::Leaving;
        for (asked, _) in std::mem::take(&mut self.workers) {
            self.later(now, 0, Task::Answer(asked));
        }
        self.drain_next();
        self.later(now, DRAIN_NANOS, Task::Cut);
    }

    /// Those who dial in are finished with first: a gateway needs its brokers for that.
    fn drain_next(&mut self) {
        let node = self.front.unwrap_or(self.back);
        self.driver.engine.drain_node(node);
    }

    fn drained(&mut self, checker: &mut Checker, node: NodeKey) {
        checker.mark("a node was drained");
        self.driver.engine.close_node(node);
        if self.front.take().is_some() {
            return self.drain_next();
        }
        let nanos = self.random.below(50 * MILLI);
        self.later(checker.now, nanos, Task::Exit);
    }

    /// What runs has had enough time.
    fn cut(&mut self, checker: &mut Checker) {
        checker.mark("a node was cut");
        self.driver.engine.close_node(self.back);
        if let Some(front) = self.front {
            self.driver.engine.close_node(front);
        }
        self.later(checker.now, MILLI, Task::Exit);
    }
}

/// Where others reach whoever is at a place.
pub(super) fn address_of(place: u32) -> String {
    format!("10.0.{place}.1:7000")
}
