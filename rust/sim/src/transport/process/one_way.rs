//! The workload of one-way messages, which are sent in bursts.

use ztransport_engine::Refusal;

use crate::transport::checker::Checker;
use crate::transport::driver::PeerHandle;
use crate::transport::identity::ProcessKind;
use crate::transport::payload::{Behaviour, build_payload};
use crate::transport::plan::Workload;

use super::{Activity, Process, Stage, Task};

const MILLI: u64 = 1_000_000;

/// The approximate size of a burst of one-way messages that is meant to flood the peer, unless its
/// limit of 2,000 messages is reached first.
const FLOOD_BYTES: u64 = 32 << 20;

/// One task that sends one-way messages to one peer, on one subject.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sender {
    dial: usize,
    /// The sender's current peer, and the number of the ordered message sequence (lane) under which
    /// the invariant checker tracks what is sent to it. A new peer starts a new sequence.
    lane: Option<(PeerHandle, u64)>,
    /// The remainder of a burst that flow control interrupted.
    rest: Option<Burst>,
    is_waiting: bool,
}

/// One-way messages that are sent back to back.
#[derive(Clone, Copy, Debug)]
struct Burst {
    left: u64,
    /// If the burst is meant to flood the peer, the maximum size of each message. With `None`,
    /// messages have the workload's usual sizes.
    bytes: Option<u64>,
}

impl Process {
    /// Starts `count` tasks that send one-way messages, each to a random one of the servers that
    /// this process dials.
    pub(crate) fn start_senders(&mut self, now: u64, count: usize) {
        for sender in 0..count {
            let dial = self.random.below(self.dials.len() as u64) as usize;
            self.senders.push(Sender {
                dial,
                lane: None,
                rest: None,
                is_waiting: false,
            });
            self.schedule(now, 0, Task::Send(sender));
        }
    }

    /// Draws a sender's next burst of messages. Most bursts are short; a few are floods, meant to
    /// exhaust the flow-control windows.
    fn burst(&mut self) -> Burst {
        let Workload { bytes, burst, .. } = self.plan.workload;
        if self.activity == Activity::Busy && self.happens(3) {
            return Burst {
                left: (FLOOD_BYTES * 2 / bytes).min(2_000),
                bytes: Some(bytes),
            };
        }
        let max = if self.happens(2) { burst } else { 10 };
        Burst {
            left: 1 + self.random.below(max),
            bytes: None,
        }
    }

    pub(crate) fn send(&mut self, checker: &mut Checker, index: usize) {
        if self.stage != Stage::Working || self.activity == Activity::Idle {
            return;
        }
        let Sender { dial, lane, .. } = self.senders[index];
        let Some(handle) = self.dials[dial]
            .1
            .filter(|handle| self.driver.is_up(*handle))
        else {
            return self.schedule(checker.now, 50 * MILLI, Task::Send(index));
        };
        let lane = match lane.filter(|(known, _)| *known == handle) {
            Some((_, lane)) => lane,
            None => checker.open_lane(self.pid, [self.slot, self.dials[dial].0]),
        };
        self.senders[index].lane = Some((handle, lane));
        let subject = format!("event-{index}");
        let rest = self.senders[index].rest.take();
        let mut burst = rest.unwrap_or_else(|| self.burst());
        while burst.left > 0 {
            let bytes = match burst.bytes {
                Some(longest) => self.random.below(longest),
                None => self.length(),
            };
            let payload = message(lane, checker.next_on(lane), bytes);
            match self.driver.send(handle, &subject, &payload) {
                Ok(()) => checker.sent(lane),
                Err(Refusal::WouldBlock) => {
                    checker.cover("a one-way message had to wait");
                    let sender = &mut self.senders[index];
                    (sender.rest, sender.is_waiting) = (Some(burst), true);
                    return;
                }
                Err(_) => break,
            }
            burst.left -= 1;
        }
        if self.kind == ProcessKind::Visitor {
            return self.leave(checker.now);
        }
        if self.activity == Activity::Busy && self.random.below(200) == 0 {
            checker.cover("a peer was closed");
            self.driver.close(handle);
        }
        let pause = 50 * MILLI + self.pause();
        self.schedule(checker.now, pause, Task::Send(index));
    }

    /// Wakes the senders that were waiting for credit from this peer.
    pub(crate) fn send_again(&mut self, checker: &Checker, handle: PeerHandle) {
        for index in 0..self.senders.len() {
            let sender = &mut self.senders[index];
            if sender.lane.is_some_and(|(known, _)| known == handle)
                && std::mem::take(&mut sender.is_waiting)
            {
                self.schedule(checker.now, 0, Task::Send(index));
            }
        }
    }
}

/// Builds a one-way message from the number of the ordered sequence that it belongs to (its lane)
/// and its position in that sequence, so that the receiver can check the order.
fn message(lane: u64, number: u64, bytes: u64) -> Vec<u8> {
    let rest = build_payload(number, Behaviour::Now, bytes);
    [&lane.to_le_bytes()[..], &rest].concat()
}
