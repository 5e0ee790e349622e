//! The invariants of one-way messages: none is duplicated, and only a fault loses or reorders one.

use std::collections::BTreeMap;

use super::Checker;

/// A *lane*: the sequence of one-way messages from one sender to one peer on one subject, which
/// must arrive in order.
#[derive(Clone, Debug)]
pub(crate) struct Lane {
    /// The id of the sending process.
    pid: u32,
    /// The cluster positions (slots) of the sender, of the peer that it sends to, and of the final
    /// receiver. The last two differ if that peer is a gateway that forwards the messages.
    slots: [u32; 3],
    began: u64,
    sent: u64,
    /// The sequence number of the last message that arrived through each forwarding process. Order
    /// is checked per forwarder, because a new gateway may overtake the last messages of the one
    /// that it replaces.
    last: BTreeMap<u32, u64>,
    /// The process that forwarded each message, by sequence number.
    forwarded_by: BTreeMap<u64, u32>,
    /// Whether each message has arrived, by sequence number.
    arrived: Vec<bool>,
}

impl Lane {
    fn lost(&self) -> usize {
        let arrived = self.arrived.iter().filter(|arrived| **arrived);
        self.sent as usize - arrived.count()
    }
}

impl Checker {
    /// Starts tracking a new ordered sequence of one-way messages (a lane), and returns its number.
    /// `slots` are the cluster positions of the sender and the receiver.
    pub(crate) fn open_lane(&mut self, pid: u32, slots: [u32; 2]) -> u64 {
        self.lanes.push(Lane {
            pid,
            slots: [slots[0], slots[1], slots[1]],
            began: self.now,
            sent: 0,
            last: BTreeMap::new(),
            forwarded_by: BTreeMap::new(),
            arrived: Vec::new(),
        });
        self.lanes.len() as u64 - 1
    }

    /// Records that the gateway `process` forwarded the one-way message `number` of the sequence
    /// `lane` to the process at the cluster position `to`.
    pub(crate) fn record_forward(&mut self, process: u32, lane: u64, number: u64, to: u32) {
        self.cover("a one-way message was passed on");
        if let Some(lane) = self.lanes.get_mut(lane as usize) {
            lane.slots[2] = to;
            lane.forwarded_by.insert(number, process);
        }
    }

    /// Records that the gateway in `slot` knows that it could not deliver forwarded one-way
    /// messages. The loss was not silent, so it is treated like a fault instead of a violation.
    pub(crate) fn excuse_loss(&mut self, slot: u32) {
        self.cover("one-way messages were undelivered");
        let now = self.now;
        self.mark_fault(slot, now);
    }

    /// The sequence number for the next one-way message in the ordered sequence `lane`.
    pub(crate) fn next_on(&self, lane: u64) -> u64 {
        self.lanes[lane as usize].sent + 1
    }

    pub(crate) fn sent(&mut self, lane: u64) {
        self.lanes[lane as usize].sent += 1;
    }

    /// Records a one-way message's arrival. It must not be a duplicate, and must be in order unless
    /// a fault intervened.
    pub(crate) fn arrive(&mut self, number_of_lane: u64, number: u64) {
        let Some(lane) = self.lanes.get_mut(number_of_lane as usize) else {
            return self
                .report_violation("one-way messages", "a message arrived on an unknown lane");
        };
        let forwarder = lane.forwarded_by.remove(&number).unwrap_or_default();
        let last = lane.last.insert(forwarder, number).unwrap_or_default();
        let index = number as usize;
        if lane.arrived.len() <= index {
            lane.arrived.resize(index + 1, false);
        }
        let is_duplicate = std::mem::replace(&mut lane.arrived[index], true);
        let (slots, began, pid) = (lane.slots, lane.began, lane.pid);
        if is_duplicate || (number < last && !self.is_affected(&slots, began)) {
            let text = format!("message {number} on lane {number_of_lane} came after {last}");
            self.report_violation("one-way messages", &text);
        }
        self.check_not_impostor(slots[0], "has sent a message");
        self.cover("a one-way message arrived");
        if self.unconfirmed.contains(&pid) {
            self.cover("a one-way message arrived in Zeebe's protocol");
        }
    }

    /// Checks that the engine does not hide lost one-way messages: even after faults, the number
    /// that the sender's statistics report as unconfirmed must be at least the number really lost.
    pub(crate) fn check_losses(&mut self, pid: u32, unconfirmed: u64) {
        let is_own = |lane: &&Lane| lane.pid == pid && lane.slots[1] == lane.slots[2];
        let own = self.lanes.iter().filter(is_own);
        let lost: usize = own.map(Lane::lost).sum();
        if lost as u64 > unconfirmed && !self.unconfirmed.contains(&pid) {
            let text =
                format!("{lost} messages of process {pid} are lost, and it counts {unconfirmed}");
            self.report_violation("one-way messages", &text);
        }
    }

    /// Checks that every one-way message has arrived, unless a fault affected its sender, forwarder
    /// or receiver.
    pub(crate) fn check_lanes(&mut self) {
        let lost = |lane: &Lane| lane.lost() > 0 && !self.is_affected(&lane.slots, lane.began);
        let Some(number) = self.lanes.iter().position(lost) else {
            return;
        };
        let lane = &self.lanes[number];
        let text = format!(
            "{} of {} messages along slots {:?} are lost on lane {number}, begun at {:.3} s",
            lane.lost(),
            lane.sent,
            lane.slots,
            lane.began as f64 / 1e9
        );
        self.report_violation("one-way messages", &text);
    }
}
