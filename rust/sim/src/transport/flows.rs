//! The invariants of one-way messages and streams.

use std::collections::BTreeMap;

use super::checker::Checker;

/// The one-way messages of one sender to one peer on one subject, which must arrive in order.
#[derive(Clone, Debug)]
pub(super) struct Lane {
    /// The id of the sending process.
    pid: u32,
    /// The slots of the sender, its peer, and the final receiver. The last two differ if the peer
    /// forwards.
    slots: [u32; 3],
    began: u64,
    sent: u64,
    /// The last message that arrived through each forwarding process. Order is checked per
    /// forwarder, because a new gateway may overtake the last messages of the one that it replaces.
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

/// The number of a stream's other direction. Directions that the opener writes have even numbers.
pub(super) const fn opposite(direction: u64) -> u64 {
    direction ^ 1
}

/// The checker's record of one direction of a stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    slots: [u32; 2],
    began: u64,
    /// The total number of messages that the writer will send.
    planned: u64,
    sent: u64,
    read: u64,
    consumed: u64,
    acknowledged: u64,
    has_ended: bool,
    /// Whether the writer has learned that the stream is closed or reset.
    is_over: bool,
}

impl Checker {
    /// Records that a fault may lose or delay a slot's traffic until the given time.
    pub(super) fn mark_fault(&mut self, slot: u32, until: u64) {
        let faulty_until = self.faulty_until.entry(slot).or_default();
        *faulty_until = until.max(*faulty_until);
    }

    /// Starts a lane between a sender's and a receiver's slot, and returns its number.
    pub(super) fn open_lane(&mut self, pid: u32, slots: [u32; 2]) -> u64 {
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

    /// Records that a gateway process forwarded a one-way message to the slot `to`.
    pub(super) fn record_forward(&mut self, process: u32, lane: u64, number: u64, to: u32) {
        self.cover("a one-way message was passed on");
        if let Some(lane) = self.lanes.get_mut(lane as usize) {
            lane.slots[2] = to;
            lane.forwarded_by.insert(number, process);
        }
    }

    /// Records that the process in `slot` was notified of lost messages, which excuses their loss.
    pub(super) fn excuse_loss(&mut self, slot: u32) {
        self.cover("one-way messages were undelivered");
        let now = self.now;
        self.mark_fault(slot, now);
    }

    /// The sequence number of a lane's next message.
    pub(super) fn next_on(&self, lane: u64) -> u64 {
        self.lanes[lane as usize].sent + 1
    }

    pub(super) fn sent(&mut self, lane: u64) {
        self.lanes[lane as usize].sent += 1;
    }

    /// Records a one-way message's arrival. It must not be a duplicate, and must be in order unless
    /// a fault intervened.
    pub(super) fn arrive(&mut self, number_of_lane: u64, number: u64) {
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

    /// Checks that a sender's count of unconfirmed messages covers those that were really lost,
    /// even after faults.
    pub(super) fn check_losses(&mut self, pid: u32, unconfirmed: u64) {
        let is_own = |lane: &&Lane| lane.pid == pid && lane.slots[1] == lane.slots[2];
        let own = self.lanes.iter().filter(is_own);
        let lost: usize = own.map(Lane::lost).sum();
        if lost as u64 > unconfirmed && !self.unconfirmed.contains(&pid) {
            let text =
                format!("{lost} messages of process {pid} are lost, and it counts {unconfirmed}");
            self.report_violation("one-way messages", &text);
        }
    }

    /// Checks that every one-way message has arrived, except on lanes that a fault affected.
    pub(super) fn check_lanes(&mut self) {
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

    // Streams.

    /// Starts a stream with the `planned` numbers of messages from and to its opener. Returns the
    /// number of the opener's direction.
    pub(super) fn open_stream(&mut self, [from, to]: [u32; 2], planned: [u64; 2]) -> u64 {
        for (slots, planned) in [[from, to], [to, from]].into_iter().zip(planned) {
            self.streams.push(Stream {
                slots,
                began: self.now,
                planned,
                sent: 0,
                read: 0,
                consumed: 0,
                acknowledged: 0,
                has_ended: false,
                is_over: false,
            });
        }
        self.streams.len() as u64 - 2
    }

    /// The sequence number of a direction's next message; `None` once all have been sent.
    pub(super) fn next_in(&self, direction: u64) -> Option<u64> {
        let Stream { sent, planned, .. } = self.streams[direction as usize];
        (sent < planned).then_some(sent + 1)
    }

    pub(super) fn wrote(&mut self, stream: u64) {
        self.streams[stream as usize].sent += 1;
    }

    /// Records that a stream message was read, and checks that it is the next in sequence.
    pub(super) fn read(&mut self, number: u64, message: u64) {
        self.check_not_impostor(self.streams[number as usize].slots[0], "writes a stream");
        let stream = &mut self.streams[number as usize];
        stream.read += 1;
        if stream.read != message {
            let text = format!(
                "stream {number} gave message {message} as number {}",
                stream.read
            );
            self.report_violation("streams", &text);
        }
    }

    pub(super) fn consume(&mut self, stream: u64, count: u32) {
        self.streams[stream as usize].consumed += u64::from(count);
    }

    /// Checks that an acknowledgement does not exceed what the reader has consumed.
    pub(super) fn acknowledged(&mut self, number: u64, count: u64) {
        let consumed = self.streams[number as usize].consumed;
        self.streams[number as usize].acknowledged = count;
        self.cover("a stream was acknowledged");
        if count > consumed {
            let text = format!(
                "{count} messages of stream {number} are acknowledged, and {consumed} consumed"
            );
            self.report_violation("streams", &text);
        }
    }

    /// Checks that a reader sees the end of a stream only after all its messages.
    pub(super) fn end_stream(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.has_ended = true;
        let (read, planned) = (stream.read, stream.planned);
        if read != planned {
            let text = format!("stream {number} ended after {read} of {planned} messages");
            self.report_violation("streams", &text);
        }
    }

    pub(super) fn reset_stream(&mut self, number: u64) {
        self.streams[number as usize].is_over = true;
        self.cover("a stream was lost");
    }

    /// Checks that a writer whose reader has quit knows exactly how many messages were consumed.
    pub(super) fn reader_left(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.is_over = true;
        if stream.acknowledged != stream.consumed {
            let text = format!("the reader of stream {number} left: {stream:?}");
            self.report_violation("streams", &text);
        }
        self.cover("a reader left");
    }

    /// Checks that a writer sees a clean close only after all its messages were consumed.
    pub(super) fn close_stream(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.is_over = true;
        let (consumed, planned) = (stream.consumed, stream.planned);
        if number.is_multiple_of(2) {
            self.cover(
                match (planned, self.streams[opposite(number) as usize].planned) {
                    (_, 0) => "an upload was closed",
                    (0, _) => "a download was closed",
                    _ => "a two-way stream was closed",
                },
            );
        }
        if consumed != planned {
            let text = format!("stream {number} closed, and {consumed} of {planned} are consumed");
            self.report_violation("streams", &text);
        }
    }

    /// Checks that every stream that no fault affected has ended for its opener.
    pub(super) fn check_streams(&mut self) {
        let stuck =
            |stream: &Stream| !stream.is_over && !self.is_affected(&stream.slots, stream.began);
        if let Some(both) = self.streams.chunks(2).find(|both| stuck(&both[0])) {
            let text = format!("a stream never ended: {both:?}");
            self.report_violation("streams", &text);
        }
    }

    /// Whether a fault has affected any of `slots` at or after the time `since`.
    pub(super) fn is_affected(&self, slots: &[u32], since: u64) -> bool {
        let mut faulty_until = slots.iter().filter_map(|slot| self.faulty_until.get(slot));
        faulty_until.any(|until| *until >= since)
    }
}
