//! The invariants of one-way messages and streams.

use std::collections::BTreeMap;

use super::checker::Checker;

/// One-way messages of one sender to one peer, on one subject.
#[derive(Clone, Debug)]
pub(super) struct Lane {
    /// The process that sends.
    owner: u32,
    /// The places of sender and receiver, and of who it is passed on to.
    places: [u32; 3],
    began: u64,
    sent: u64,
    /// The last that has arrived by each process that passes them on: a gateway that takes the place of
    /// another may be faster than that one's last messages.
    last: BTreeMap<u32, u64>,
    /// Which process has passed each message on.
    passed_by: BTreeMap<u64, u32>,
    /// Which messages have arrived.
    arrived: Vec<bool>,
}

impl Lane {
    fn lost(&self) -> usize {
        let arrived = self.arrived.iter().filter(|arrived| **arrived);
        self.sent as usize - arrived.count()
    }
}

/// The other direction of the same stream. Those from the opener have even numbers.
pub(super) const fn opposite(direction: u64) -> u64 {
    direction ^ 1
}

/// One direction of a stream.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    places: [u32; 2],
    began: u64,
    /// Messages that are to be sent in all.
    planned: u64,
    sent: u64,
    read: u64,
    consumed: u64,
    acknowledged: u64,
    has_ended: bool,
    /// Whether its writer knows that it is over.
    is_over: bool,
}

impl Checker {
    /// Something may keep messages of a place from arriving, until then.
    pub(super) fn harm(&mut self, place: u32, until: u64) {
        let harmed = self.harmed.entry(place).or_default();
        *harmed = until.max(*harmed);
    }

    /// Begins a lane. Returns its number.
    pub(super) fn open_lane(&mut self, owner: u32, places: [u32; 2]) -> u64 {
        self.lanes.push(Lane {
            owner,
            places: [places[0], places[1], places[1]],
            began: self.now,
            sent: 0,
            last: BTreeMap::new(),
            passed_by: BTreeMap::new(),
            arrived: Vec::new(),
        });
        self.lanes.len() as u64 - 1
    }

    /// A process passes a message on.
    pub(super) fn pass_on(&mut self, process: u32, lane: u64, number: u64, to: u32) {
        self.mark("a one-way message was passed on");
        if let Some(lane) = self.lanes.get_mut(lane as usize) {
            lane.places[2] = to;
            lane.passed_by.insert(number, process);
        }
    }

    /// Messages are lost at a place, and it knows.
    pub(super) fn lose(&mut self, place: u32) {
        self.mark("one-way messages were undelivered");
        let now = self.now;
        self.harm(place, now);
    }

    /// The number of the next message on a lane.
    pub(super) fn next_on(&self, lane: u64) -> u64 {
        self.lanes[lane as usize].sent + 1
    }

    pub(super) fn sent(&mut self, lane: u64) {
        self.lanes[lane as usize].sent += 1;
    }

    /// A message was handled: each once, and in order unless a fault has come between.
    pub(super) fn arrive(&mut self, number_of_lane: u64, number: u64) {
        let Some(lane) = self.lanes.get_mut(number_of_lane as usize) else {
            return self.accuse("one-way messages", "one came on a lane that is none");
        };
        let by = lane.passed_by.remove(&number).unwrap_or_default();
        let last = lane.last.insert(by, number).unwrap_or_default();
        let index = number as usize;
        if lane.arrived.len() <= index {
            lane.arrived.resize(index + 1, false);
        }
        let is_second = std::mem::replace(&mut lane.arrived[index], true);
        let (places, began, owner) = (lane.places, lane.began, lane.owner);
        if is_second || (number < last && !self.is_harmed(&places, began)) {
            let text = format!("message {number} on lane {number_of_lane} came after {last}");
            self.accuse("one-way messages", &text);
        }
        self.check_standing(places[0], "has sent a message");
        self.mark("a one-way message arrived");
        if self.unconfirmed.contains(&owner) {
            self.mark("a one-way message arrived in Zeebe's protocol");
        }
    }

    /// Whatever has happened, a sender can tell how many messages may be lost.
    pub(super) fn check_losses(&mut self, owner: u32, unconfirmed: u64) {
        let is_own = |lane: &&Lane| lane.owner == owner && lane.places[1] == lane.places[2];
        let own = self.lanes.iter().filter(is_own);
        let lost: usize = own.map(Lane::lost).sum();
        if lost as u64 > unconfirmed && !self.unconfirmed.contains(&owner) {
            let text =
                format!("{lost} messages of process {owner} are lost, and it counts {unconfirmed}");
            self.accuse("one-way messages", &text);
        }
    }

    /// What was sent must have arrived by now, unless a fault has come between.
    pub(super) fn check_lanes(&mut self) {
        let lost = |lane: &Lane| lane.lost() > 0 && !self.is_harmed(&lane.places, lane.began);
        let Some(number) = self.lanes.iter().position(lost) else {
            return;
        };
        let lane = &self.lanes[number];
        let text = format!(
            "{} of {} messages along places {:?} are lost on lane {number}, begun at {:.3} s",
            lane.lost(),
            lane.sent,
            lane.places,
            lane.began as f64 / 1e9
        );
        self.accuse("one-way messages", &text);
    }

    // Streams.

    /// Begins a stream with so many messages up and down. Returns the number of the upward direction.
    pub(super) fn open_stream(&mut self, [from, to]: [u32; 2], planned: [u64; 2]) -> u64 {
        for (places, planned) in [[from, to], [to, from]].into_iter().zip(planned) {
            self.streams.push(Stream {
                places,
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

    /// The number of the next message in a direction; none when all are sent.
    pub(super) fn next_in(&self, direction: u64) -> Option<u64> {
        let Stream { sent, planned, .. } = self.streams[direction as usize];
        (sent < planned).then_some(sent + 1)
    }

    pub(super) fn wrote(&mut self, stream: u64) {
        self.streams[stream as usize].sent += 1;
    }

    /// A message was read: each comes once, in order.
    pub(super) fn read(&mut self, number: u64, message: u64) {
        self.check_standing(self.streams[number as usize].places[0], "writes a stream");
        let stream = &mut self.streams[number as usize];
        stream.read += 1;
        if stream.read != message {
            let text = format!(
                "stream {number} gave message {message} as number {}",
                stream.read
            );
            self.accuse("streams", &text);
        }
    }

    pub(super) fn consume(&mut self, stream: u64, count: u32) {
        self.streams[stream as usize].consumed += u64::from(count);
    }

    /// The writer was told that so many messages are consumed.
    pub(super) fn acknowledged(&mut self, number: u64, count: u64) {
        let consumed = self.streams[number as usize].consumed;
        self.streams[number as usize].acknowledged = count;
        self.mark("a stream was acknowledged");
        if count > consumed {
            let text = format!(
                "{count} messages of stream {number} are acknowledged, and {consumed} consumed"
            );
            self.accuse("streams", &text);
        }
    }

    /// The reader was told that no more comes.
    pub(super) fn end_stream(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.has_ended = true;
        let (read, planned) = (stream.read, stream.planned);
        if read != planned {
            let text = format!("stream {number} ended after {read} of {planned} messages");
            self.accuse("streams", &text);
        }
    }

    pub(super) fn reset_stream(&mut self, number: u64) {
        self.streams[number as usize].is_over = true;
        self.mark("a stream was lost");
    }

    /// The writer has learned that the reader left, and must know exactly what it had finished.
    pub(super) fn reader_left(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.is_over = true;
        if stream.acknowledged != stream.consumed {
            let text = format!("the reader of stream {number} left: {stream:?}");
            self.accuse("streams", &text);
        }
        self.mark("a reader left");
    }

    /// The writer was told that all is consumed.
    pub(super) fn close_stream(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.is_over = true;
        let (consumed, planned) = (stream.consumed, stream.planned);
        if number.is_multiple_of(2) {
            self.mark(
                match (planned, self.streams[opposite(number) as usize].planned) {
                    (_, 0) => "an upload was closed",
                    (0, _) => "a download was closed",
                    _ => "a two-way stream was closed",
                },
            );
        }
        if consumed != planned {
            let text = format!("stream {number} closed, and {consumed} of {planned} are consumed");
            self.accuse("streams", &text);
        }
    }

    /// A stream that no fault has touched has ended for its opener by now.
    pub(super) fn check_streams(&mut self) {
        let stuck =
            |stream: &Stream| !stream.is_over && !self.is_harmed(&stream.places, stream.began);
        if let Some(both) = self.streams.chunks(2).find(|both| stuck(&both[0])) {
            let text = format!("a stream never ended: {both:?}");
            self.accuse("streams", &text);
        }
    }

    /// Whether a fault has touched one of these places since then.
    pub(super) fn is_harmed(&self, places: &[u32], since: u64) -> bool {
        let mut harmed = places.iter().filter_map(|place| self.harmed.get(place));
        harmed.any(|until| *until >= since)
    }
}
