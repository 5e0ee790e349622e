//! Finds out why a member answers only over connections (G-59).
//!
//! The fallback to connections keeps a member alive although UDP is lost, or although its address
//! leads elsewhere: it then answers over a connection that it has dialled itself. So an ack over a
//! connection starts a check, which takes one step in each protocol period:
//!
//! 1. If both members have UDP, ping the member over it, until random loss is ruled out.
//! 2. Have the caller dial the member's address, and compare the node id that answers.
//! 3. Report the result, if the member still answers.
//!
//! Each step also pings the member over a connection. If that fails, the member may have stopped or
//! blocked its event loop, which says nothing about the network, so the check is abandoned. A check
//! never changes a member's state.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::member::{Profile, REACH_DATAGRAM};
use crate::wire::{Address, Message};

use super::Node;
use super::input::Origin;
use super::output::{Content, To, Via};

/// The steps that test UDP, with 1, 2, 4 and 8 pings. If 10 % of datagrams are lost, all 15 fail in
/// fewer than one of 10^10 checks.
const UDP_STEPS: u32 = 4;
/// The most protocol periods between checks that find nothing, as on a lossy network.
const FALSE_ALARM_PAUSE_MAX: u64 = 64;
/// The most protocol periods between checks that find a fault. This bounds the dials and warnings
/// if thousands of members have one.
const FAULT_PAUSE_MAX: u64 = 512;
/// The protocol periods after which members are checked again: an hour by default.
const MEMORY_PERIODS: u64 = 3_600;

/// The result of dialling a member's address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Dialled {
    /// A node with this id has answered.
    Node(String),
    /// No connection was established, for this reason.
    Failed(String),
}

/// A fault of the network that the fallback to connections hides.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NetworkFault {
    /// The member that answers only over connections.
    pub member: Arc<Profile>,
    /// What its address leads to. If that is the member itself, only UDP is lost.
    pub dialled: Dialled,
}

/// The check in progress.
#[derive(Debug)]
struct Check {
    member: Arc<Profile>,
    /// The remote address of the connection on which the member's ack arrived.
    source: Address,
    expects_udp: bool,
    steps: u32,
    /// Whether the member has answered over a connection since the last step.
    has_answered: bool,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Pinging,
    Dialling,
    /// The dial has ended since the last step.
    Dialled(Dialled),
    /// The member was pinged after the dial had ended.
    Confirming(Dialled),
}

/// A pause that doubles each time that it is taken.
#[derive(Debug, Default)]
struct Backoff(u64);

impl Backoff {
    fn next(&mut self, max: u64) -> u64 {
        self.0 = (2 * self.0).clamp(1, max);
        self.0
    }
}

/// Runs one check at a time, and remembers the members that were checked.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    current: Option<Check>,
    /// The IP address from which each checked member answered. A member that has moved is checked
    /// again.
    checked: BTreeMap<u64, [u8; 16]>,
    period: u64,
    /// The first period in which another check may start.
    paused_until: u64,
    false_alarms: Backoff,
    faults: Backoff,
    dial: Option<Arc<Profile>>,
    fault: Option<NetworkFault>,
}

impl Reachability {
    fn begin_period(&mut self) {
        self.period += 1;
        if self.period.is_multiple_of(MEMORY_PERIODS) {
            self.checked.clear();
            self.false_alarms = Backoff::default();
        }
    }

    fn may_check(&self, origin: Origin) -> bool {
        self.current.is_none()
            && self.period >= self.paused_until
            && self.checked.get(&origin.sid) != Some(&origin.address.octets())
    }

    fn abandon(&mut self, check: &Check) {
        if check.steps > 0 {
            self.paused_until = self.period + self.false_alarms.next(FALSE_ALARM_PAUSE_MAX);
        }
    }

    fn conclude(&mut self, check: &Check, dialled: Dialled) {
        let member = Arc::clone(&check.member);
        self.checked.insert(member.sid, check.source.octets());
        let is_member = matches!(&dialled, Dialled::Node(id) if **id == *member.name);
        if check.expects_udp || !is_member {
            self.paused_until = self.period + self.faults.next(FAULT_PAUSE_MAX);
            self.fault = Some(NetworkFault { member, dialled });
        }
    }
}

impl Node {
    /// Returns a member whose address the caller should dial, on a new connection. Pass the result
    /// to [`Node::handle_dialled`].
    pub fn poll_dial(&mut self) -> Option<Arc<Profile>> {
        self.reachability.dial.take()
    }

    /// Takes the result of dialling the member `sid`; `None` if the caller could not try it.
    pub fn handle_dialled(&mut self, sid: u64, dialled: Option<Dialled>) {
        let state = &mut self.reachability;
        let awaits =
            |check: &mut Check| check.member.sid == sid && matches!(check.stage, Stage::Dialling);
        let Some(check) = state.current.take_if(awaits) else {
            return;
        };
        match dialled.map(Stage::Dialled) {
            Some(stage) => state.current = Some(Check { stage, ..check }),
            None => state.abandon(&check),
        }
    }

    /// Returns the latest fault of the network, once.
    pub fn poll_network_fault(&mut self) -> Option<NetworkFault> {
        self.reachability.fault.take()
    }

    /// Notes the transport on which an ack has arrived.
    pub(super) fn note_ack(&mut self, origin: Origin) {
        let state = &mut self.reachability;
        let is_sender = |check: &mut Check| check.member.sid == origin.sid;
        if origin.via == Via::Datagram {
            state.checked.remove(&origin.sid);
            if let Some(check) = state.current.take_if(is_sender) {
                state.abandon(&check);
            }
        } else if let Some(check) = &mut state.current {
            check.has_answered |= is_sender(check);
        } else if state.may_check(origin) {
            self.reachability.current = self.new_check(origin);
        }
    }

    fn new_check(&self, origin: Origin) -> Option<Check> {
        let member = &self.table.get(self.table.find(origin.sid)?)?.profile;
        let expects_udp = member.reach & self.profile().reach & REACH_DATAGRAM != 0;
        // A connection that was dialled to the member's address proves that address.
        let is_in_doubt = expects_udp || origin.address != member.address;
        (is_in_doubt && !member.is_observer()).then(|| Check {
            member: Arc::clone(member),
            source: origin.address,
            expects_udp,
            steps: 0,
            has_answered: true,
            stage: Stage::Pinging,
        })
    }

    /// Takes the next step of the check in progress. It is called once in each protocol period.
    pub(super) fn tick_reachability(&mut self) {
        self.reachability.begin_period();
        let Some(mut check) = self.reachability.current.take() else {
            return;
        };
        let slot = self.table.find(check.member.sid);
        let is_live = |slot: &u32| self.is_present(*slot) && check.has_answered && !self.leaving;
        let Some(slot) = slot.filter(is_live) else {
            return self.reachability.abandon(&check);
        };
        check.stage = match check.stage {
            Stage::Pinging if check.expects_udp && check.steps + 1 < UDP_STEPS => Stage::Pinging,
            Stage::Pinging => {
                self.reachability.dial = Some(Arc::clone(&check.member));
                Stage::Dialling
            }
            Stage::Dialling => Stage::Dialling,
            Stage::Dialled(dialled) => Stage::Confirming(dialled),
            Stage::Confirming(ref dialled) => {
                return self.reachability.conclude(&check, dialled.clone());
            }
        };
        self.ping_both_ways(To::Member(slot, check.member.sid), &check);
        check.steps = check.steps.saturating_add(1);
        check.has_answered = false;
        self.reachability.current = Some(check);
    }

    /// Sends the pings of one step. They carry no rumours, which would be lost with them.
    fn ping_both_ways(&mut self, to: To, check: &Check) {
        let over_udp = match check.expects_udp {
            true if check.steps < UDP_STEPS => 1 << check.steps,
            true => 1,
            false => 0,
        };
        for via in std::iter::repeat_n(Via::Datagram, over_udp).chain([Via::Stream]) {
            let seq = self.prober.next_seq();
            let digest = self.table.digest();
            let mut body = Vec::new();
            Message::Ping { seq, digest }.encode(&mut body);
            self.send_by(via, to, Content::Body(body));
        }
    }
}
