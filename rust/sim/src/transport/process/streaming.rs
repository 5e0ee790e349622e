//! Streams between clients and brokers: uploads, downloads and both at once, with readers that are
//! slow, stall or quit. A gateway forwards messages and acknowledgements in both directions.

use std::collections::VecDeque;

use ztransport_proto::fault::FaultCode;

use crate::transport::checker::{Checker, opposite};
use crate::transport::driver::{RequestKey, StreamEvent};
use crate::transport::identity::ProcessKind;
use crate::transport::payload::{Behaviour, build_payload, number_of};
use crate::transport::plan::one_of;

use super::{Activity, Process, Stage, Task};

const MILLI: u64 = 1_000_000;

/// The code with which a reader resets a stream that it quits early.
const READER_QUIT: FaultCode = FaultCode::Rejected(FaultCode::REJECTED_MIN);

/// Identifies a stream within one process.
pub(crate) type Key = RequestKey;

/// One process's side of a stream.
#[derive(Debug)]
pub(crate) struct StreamSide {
    /// The messages that have arrived but were not read yet.
    unread: VecDeque<Vec<u8>>,
    has_ended: bool,
    role: Role,
}

#[derive(Debug)]
enum Role {
    Endpoint(Endpoint),
    /// A gateway relays this stream to and from the stream `other`. `acknowledged` is the number of
    /// messages that this stream's peer has reported as consumed.
    Relay {
        other: Key,
        acknowledged: u64,
    },
}

#[derive(Debug)]
struct Endpoint {
    /// The index of the client task that opened the stream; `None` at a broker.
    opener: Option<usize>,
    /// The number by which the invariant checker identifies the direction of the stream that this
    /// side writes.
    writes: u64,
    /// Number of messages read but not acknowledged. They are acknowledged in batches of
    /// `commit_count`.
    held: u32,
    commit_count: u32,
    /// Makes the reader stall or quit, after it has read the message with this sequence number.
    reader_fault: Option<(u64, ReaderFault)>,
    is_paused: bool,
}

#[derive(Clone, Copy, Debug)]
enum ReaderFault {
    Stall,
    Quit,
}

impl Process {
    pub(crate) fn start_stream_writers(&mut self, now: u64) {
        for opener in 0..self.plan.workload.writers {
            self.schedule(now, 0, Task::Open(opener));
        }
    }

    pub(crate) fn open_stream(&mut self, checker: &mut Checker, opener: usize) {
        if self.stage != Stage::Working || self.activity == Activity::Idle {
            return;
        }
        let pause = 300 * MILLI + self.random.below(2_000 * MILLI);
        self.schedule(checker.now, pause, Task::Open(opener));
        let is_own = |side: &StreamSide| matches!(&side.role, Role::Endpoint(end) if end.opener == Some(opener));
        let dial = self.random.below(self.dials.len() as u64) as usize;
        let (slot, Some(handle)) = self.dials[dial] else {
            return;
        };
        if self.streams.values().any(is_own) {
            return;
        }
        let shape = one_of(&mut self.random, &[[1, 0], [0, 1], [1, 1]]);
        let planned =
            shape.map(|used| used * (1 + self.random.below(self.plan.workload.burst * 2)));
        let upload = checker.open_stream([self.slot, slot], planned);
        match self
            .driver
            .open_stream(handle, "publish", &build_payload(upload, Behaviour::Now, 0))
        {
            Ok(key) => self.begin_endpoint(checker, key, Some(opener), upload),
            Err(_) => checker.reset_stream(upload),
        }
    }

    fn begin_endpoint(
        &mut self,
        checker: &mut Checker,
        key: Key,
        opener: Option<usize>,
        writes: u64,
    ) {
        let reader_faults = [
            None,
            None,
            None,
            Some(ReaderFault::Stall),
            Some(ReaderFault::Quit),
        ];
        let at = 1 + self.random.below(self.plan.workload.burst);
        let endpoint = Endpoint {
            opener,
            writes,
            held: 0,
            commit_count: one_of(&mut self.random, &[1, 1, 32]),
            reader_fault: one_of(&mut self.random, &reader_faults)
                .map(|reader_fault| (at, reader_fault)),
            is_paused: false,
        };
        self.begin_side(key, Role::Endpoint(endpoint));
        self.write_messages(checker, key, writes);
    }

    fn begin_side(&mut self, key: Key, role: Role) {
        let side = StreamSide {
            unread: VecDeque::new(),
            has_ended: false,
            role,
        };
        self.streams.insert(key, side);
        self.driver.await_stream(key);
    }

    fn on_stream_opened(&mut self, checker: &mut Checker, key: Key, opening: &[u8]) {
        match self.kind {
            ProcessKind::Broker => {
                checker.cover("a stream was opened");
                self.begin_endpoint(checker, key, None, opposite(number_of(opening)));
            }
            ProcessKind::Gateway => {
                let broker = self.dials.first().and_then(|(_, handle)| *handle);
                let opened =
                    broker.map(|handle| self.driver.open_stream(handle, "publish", opening));
                let Some(Ok(onward)) = opened else {
                    return self.driver.reset_stream(key, FaultCode::Unavailable);
                };
                for (key, other) in [(key, onward), (onward, key)] {
                    self.begin_side(
                        key,
                        Role::Relay {
                            other,
                            acknowledged: 0,
                        },
                    );
                }
            }
            _ => self.driver.reset_stream(key, FaultCode::NoHandler),
        }
    }

    pub(crate) fn on_stream_event(&mut self, checker: &mut Checker, key: Key, event: StreamEvent) {
        let Some(side) = self.streams.get_mut(&key) else {
            if let StreamEvent::Opened(opening) = event {
                self.on_stream_opened(checker, key, &opening);
            }
            return;
        };
        match (event, &mut side.role) {
            (StreamEvent::Opened(_), _) => {
                checker.report_violation("streams", "a stream was opened twice");
            }
            (StreamEvent::Data(payload), role) => {
                if let Role::Endpoint(end) = role {
                    checker.read(opposite(end.writes), number_of(&payload));
                }
                side.unread.push_back(payload);
                self.read_messages(checker, key);
            }
            (StreamEvent::End, role) => {
                if let Role::Endpoint(end) = role {
                    checker.end_stream(opposite(end.writes));
                }
                side.has_ended = true;
                self.read_messages(checker, key);
            }
            (StreamEvent::Credit, &mut Role::Endpoint(Endpoint { writes, .. })) => {
                self.write_messages(checker, key, writes);
            }
            (StreamEvent::Credit, &mut Role::Relay { other, .. }) => {
                self.read_messages(checker, other);
            }
            (StreamEvent::Acknowledged(count), Role::Endpoint(end)) => {
                checker.acknowledged(end.writes, count);
            }
            (
                StreamEvent::Acknowledged(count),
                Role::Relay {
                    other,
                    acknowledged,
                },
            ) => {
                let more = count - std::mem::replace(acknowledged, count);
                self.driver.release_stream(*other, more as u32, 0);
            }
            (StreamEvent::Reset(code), _) => self.on_stream_reset(checker, key, code),
            (StreamEvent::Closed, role) => {
                if let Role::Endpoint(end) = role {
                    checker.close_stream(end.writes);
                }
                self.streams.remove(&key);
            }
        }
    }

    /// Writes a stream's planned messages until credit runs out, and ends the stream after the
    /// last.
    fn write_messages(&mut self, checker: &mut Checker, key: Key, direction: u64) {
        while let Some(number) = checker.next_in(direction) {
            let payload = build_payload(number, Behaviour::Now, self.length());
            if self.driver.stream_send(key, &payload).is_err() {
                return checker.cover("a stream had to wait");
            }
            checker.wrote(direction);
        }
        self.driver.finish_stream(key);
    }

    pub(crate) fn resume_stream(&mut self, checker: &mut Checker, key: Key) {
        if let Some(Role::Endpoint(end)) = self.streams.get_mut(&key).map(|side| &mut side.role) {
            end.is_paused = false;
            self.read_messages(checker, key);
        }
    }

    /// Reads queued messages until there are none, or the reader pauses or quits.
    fn read_messages(&mut self, checker: &mut Checker, key: Key) {
        let Some(side) = self.streams.get_mut(&key) else {
            return;
        };
        let end = match &mut side.role {
            Role::Endpoint(end) => end,
            &mut Role::Relay { other, .. } => return self.forward_stream(key, other),
        };
        while !end.is_paused {
            if end.held == end.commit_count || (side.has_ended && side.unread.is_empty()) {
                checker.consume(opposite(end.writes), end.held);
                self.driver
                    .release_stream(key, std::mem::take(&mut end.held), 0);
            }
            let Some(payload) = side.unread.pop_front() else {
                return self.driver.await_stream(key);
            };
            self.driver.release_stream(key, 0, payload.len() as u64);
            end.held += 1;
            let pause_max = match end
                .reader_fault
                .filter(|(at, _)| *at == number_of(&payload))
            {
                Some((_, ReaderFault::Quit)) => {
                    checker.reset_stream(end.writes);
                    return self.abandon_stream(key, READER_QUIT);
                }
                Some((_, ReaderFault::Stall)) => {
                    checker.cover("a reader stalled");
                    3_000 * MILLI
                }
                None if self.random.below(20) == 0 => 5 * MILLI,
                None => continue,
            };
            end.is_paused = true;
            let pause = self.random.below(pause_max);
            return self.schedule(checker.now, pause, Task::Resume(key));
        }
    }

    /// Forwards queued messages while the other stream has credit, which propagates back-pressure.
    fn forward_stream(&mut self, key: Key, other: Key) {
        let Some(side) = self.streams.get_mut(&key) else {
            return;
        };
        while let Some(payload) = side.unread.front() {
            if self.driver.stream_send(other, payload).is_err() {
                return;
            }
            self.driver.release_stream(key, 0, payload.len() as u64);
            side.unread.pop_front();
        }
        match side.has_ended {
            true => self.driver.finish_stream(other),
            false => self.driver.await_stream(key),
        }
    }

    /// Handles a stream's reset, by its peer or by the loss of its connection.
    fn on_stream_reset(&mut self, checker: &mut Checker, key: Key, code: FaultCode) {
        match self.streams.remove(&key).map(|side| side.role) {
            Some(Role::Endpoint(end)) if code == READER_QUIT => checker.reader_left(end.writes),
            Some(Role::Endpoint(end)) => checker.reset_stream(end.writes),
            Some(Role::Relay { other, .. }) => self.abandon_stream(other, code),
            None => {}
        }
    }

    fn abandon_stream(&mut self, key: Key, code: FaultCode) {
        if self.streams.remove(&key).is_some() {
            self.driver.reset_stream(key, code);
        }
    }
}
