//! Streams between clients and brokers: uploads, downloads and both at once, with readers that are
//! slow, stall or leave. A gateway forwards messages and acknowledgements in both directions.

use std::collections::VecDeque;

use ztransport_proto::fault::FaultCode;

use super::checker::Checker;
use super::driver::{Asked, StreamEvent};
use super::flows::opposite;
use super::payload::{Behaviour, number_of, question};
use super::plan::{ProcessKind, one_of};
use super::process::{Activity, Process, Stage, Task};

const MILLI: u64 = 1_000_000;

/// What a reader that leaves resets its stream with.
const LEFT: FaultCode = FaultCode::Rejected(FaultCode::REJECTED_MIN);

/// A stream at one side of a process, by the peer's key and its id.
pub(super) type Key = Asked;

/// One side of a stream.
#[derive(Debug)]
pub(super) struct Part {
    /// Messages that have arrived and are not taken yet.
    unread: VecDeque<Vec<u8>>,
    has_ended: bool,
    role: Role,
}

#[derive(Debug)]
enum Role {
    Endpoint(Endpoint),
    /// Forwards to and from another stream. The peer has acknowledged so many messages.
    Relay {
        other: Key,
        acknowledged: u64,
    },
}

#[derive(Debug)]
struct Endpoint {
    /// The client's task that opened it; none at a broker.
    opener: Option<usize>,
    /// The direction that it writes, by its number in the book.
    writes: u64,
    /// Messages that are taken and not acknowledged, and how many are acknowledged at once.
    held: u32,
    commit_count: u32,
    /// What the reader does after taking the message with this number.
    mishap: Option<(u64, Mishap)>,
    is_paused: bool,
}

#[derive(Clone, Copy, Debug)]
enum Mishap {
    Stall,
    Leave,
}

impl Process {
    pub(super) fn hire_writers(&mut self, now: u64) {
        for opener in 0..self.plan.workload.writers {
            self.later(now, 0, Task::Open(opener));
        }
    }

    pub(super) fn open_stream(&mut self, checker: &mut Checker, opener: usize) {
        if self.stage != Stage::Working || self.activity == Activity::Silent {
            return;
        }
        let pause = 300 * MILLI + self.random.below(2_000 * MILLI);
        self.later(checker.now, pause, Task::Open(opener));
        let is_own =
            |part: &Part| matches!(&part.role, Role::Endpoint(end) if end.opener == Some(opener));
        let dial = self.random.below(self.dials.len() as u64) as usize;
        let (place, Some(link)) = self.dials[dial] else {
            return;
        };
        if self.streams.values().any(is_own) {
            return;
        }
        let shape = one_of(&mut self.random, &[[1, 0], [0, 1], [1, 1]]);
        let planned =
            shape.map(|used| used * (1 + self.random.below(self.plan.workload.burst * 2)));
        let upload = checker.open_stream([self.place, place], planned);
        match self
            .driver
            .open_stream(link, "publish", &question(upload, Behaviour::Now, 0))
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
        let mishaps = [None, None, None, Some(Mishap::Stall), Some(Mishap::Leave)];
        let at = 1 + self.random.below(self.plan.workload.burst);
        let endpoint = Endpoint {
            opener,
            writes,
            held: 0,
            commit_count: one_of(&mut self.random, &[1, 1, 32]),
            mishap: one_of(&mut self.random, &mishaps).map(|mishap| (at, mishap)),
            is_paused: false,
        };
        self.begin_part(key, Role::Endpoint(endpoint));
        self.write_on(checker, key, writes);
    }

    fn begin_part(&mut self, key: Key, role: Role) {
        let part = Part {
            unread: VecDeque::new(),
            has_ended: false,
            role,
        };
        self.streams.insert(key, part);
        self.driver.await_stream(key);
    }

    fn stream_opened(&mut self, checker: &mut Checker, key: Key, opening: &[u8]) {
        match self.trade {
            ProcessKind::Broker => {
                checker.mark("a stream was opened");
                self.begin_endpoint(checker, key, None, opposite(number_of(opening)));
            }
            ProcessKind::Gateway => {
                let broker = self.dials.first().and_then(|(_, link)| *link);
                let opened = broker.map(|link| self.driver.open_stream(link, "publish", opening));
                let Some(Ok(onward)) = opened else {
                    return self.driver.reset_stream(key, FaultCode::Unavailable);
                };
                for (key, other) in [(key, onward), (onward, key)] {
                    self.begin_part(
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

    pub(super) fn hear_stream(&mut self, checker: &mut Checker, key: Key, news: StreamEvent) {
        let Some(part) = self.streams.get_mut(&key) else {
            if let StreamEvent::Opened(opening) = news {
                self.stream_opened(checker, key, &opening);
            }
            return;
        };
        match (news, &mut part.role) {
            (StreamEvent::Opened(_), _) => checker.accuse("streams", "one was opened twice"),
            (StreamEvent::Data(payload), role) => {
                if let Role::Endpoint(end) = role {
                    checker.read(opposite(end.writes), number_of(&payload));
                }
                part.unread.push_back(payload);
                self.read_on(checker, key);
            }
            (StreamEvent::End, role) => {
                if let Role::Endpoint(end) = role {
                    checker.end_stream(opposite(end.writes));
                }
                part.has_ended = true;
                self.read_on(checker, key);
            }
            (StreamEvent::Room, &mut Role::Endpoint(Endpoint { writes, .. })) => {
                self.write_on(checker, key, writes);
            }
            (StreamEvent::Room, &mut Role::Relay { other, .. }) => self.read_on(checker, other),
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
            (StreamEvent::Reset(code), _) => self.stream_lost(checker, key, code),
            (StreamEvent::Closed, role) => {
                if let Role::Endpoint(end) = role {
                    checker.close_stream(end.writes);
                }
                self.streams.remove(&key);
            }
        }
    }

    /// Writes until there is no credit or nothing left.
    fn write_on(&mut self, checker: &mut Checker, key: Key, direction: u64) {
        while let Some(number) = checker.next_in(direction) {
            let payload = question(number, Behaviour::Now, self.length());
            if self.driver.stream_send(key, &payload).is_err() {
                return checker.mark("a stream had to wait");
            }
            checker.wrote(direction);
        }
        self.driver.finish_stream(key);
    }

    pub(super) fn resume_stream(&mut self, checker: &mut Checker, key: Key) {
        if let Some(Role::Endpoint(end)) = self.streams.get_mut(&key).map(|part| &mut part.role) {
            end.is_paused = false;
            self.read_on(checker, key);
        }
    }

    /// Takes messages until there are none, or the reader stops.
    fn read_on(&mut self, checker: &mut Checker, key: Key) {
        let Some(part) = self.streams.get_mut(&key) else {
            return;
        };
        let end = match &mut part.role {
            Role::Endpoint(end) => end,
            &mut Role::Relay { other, .. } => return self.forward_stream(key, other),
        };
        while !end.is_paused {
            if end.held == end.commit_count || (part.has_ended && part.unread.is_empty()) {
                checker.consume(opposite(end.writes), end.held);
                self.driver
                    .release_stream(key, std::mem::take(&mut end.held), 0);
            }
            let Some(payload) = part.unread.pop_front() else {
                return self.driver.await_stream(key);
            };
            self.driver.release_stream(key, 0, payload.len() as u64);
            end.held += 1;
            let pause_max = match end.mishap.filter(|(at, _)| *at == number_of(&payload)) {
                Some((_, Mishap::Leave)) => {
                    checker.reset_stream(end.writes);
                    return self.give_up_stream(key, LEFT);
                }
                Some((_, Mishap::Stall)) => {
                    checker.mark("a reader stalled");
                    3_000 * MILLI
                }
                None if self.random.below(20) == 0 => 5 * MILLI,
                None => continue,
            };
            end.is_paused = true;
            let pause = self.random.below(pause_max);
            return self.later(checker.now, pause, Task::Resume(key));
        }
    }

    /// Takes only what the other stream has credit for.
    fn forward_stream(&mut self, key: Key, other: Key) {
        let Some(part) = self.streams.get_mut(&key) else {
            return;
        };
        while let Some(payload) = part.unread.front() {
            if self.driver.stream_send(other, payload).is_err() {
                return;
            }
            self.driver.release_stream(key, 0, payload.len() as u64);
            part.unread.pop_front();
        }
        match part.has_ended {
            true => self.driver.finish_stream(other),
            false => self.driver.await_stream(key),
        }
    }

    /// The peer has reset a stream, or its connection is gone.
    fn stream_lost(&mut self, checker: &mut Checker, key: Key, code: FaultCode) {
        match self.streams.remove(&key).map(|part| part.role) {
            Some(Role::Endpoint(end)) if code == LEFT => checker.reader_left(end.writes),
            Some(Role::Endpoint(end)) => checker.reset_stream(end.writes),
            Some(Role::Relay { other, .. }) => self.give_up_stream(other, code),
            None => {}
        }
    }

    fn give_up_stream(&mut self, key: Key, code: FaultCode) {
        if self.streams.remove(&key).is_some() {
            self.driver.reset_stream(key, code);
        }
    }
}
