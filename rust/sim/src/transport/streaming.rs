//! Streams: clients write them, brokers read them, and a gateway between them passes on messages
//! one way and acknowledgements the other.

use std::collections::VecDeque;

use ztransport_proto::fault::FaultCode;

use super::book::Book;
use super::desk::{Asked, StreamNews};
use super::plan::Trade;
use super::process::{Mood, Process, Stage, Task};
use super::question::{Wish, number_of, question};

const MILLI: u64 = 1_000_000;

/// A stream at one side of a process, by the peer's key and its id.
pub(super) type Key = Asked;

/// What a process does with a stream.
#[derive(Debug)]
pub(super) enum Part {
    /// It writes: the number in the book, and messages that are left.
    Writer {
        writer: usize,
        number: u64,
        left: u64,
    },
    /// It reads: the number in the book.
    Reader { number: u64 },
    /// It passes on what comes here to another stream.
    Inlet(Pipe),
    /// The other end of that. What comes back are acknowledgements.
    Outlet { inlet: Key, acknowledged: u64 },
}

/// What waits to be passed on.
#[derive(Debug)]
pub(super) struct Pipe {
    outlet: Key,
    waiting: Vec<Vec<u8>>,
    /// Bytes of each message that is not acknowledged.
    held: VecDeque<u64>,
    has_ended: bool,
}

impl Process {
    /// Opens a stream and begins to write.
    pub(super) fn write_stream(&mut self, book: &mut Book, writer: usize) {
        if !self.may_begin() {
            return;
        }
        let pause = 300 * MILLI + self.random.below(2_000 * MILLI);
        self.later(book.now, pause, Task::Open(writer));
        let writes =
            |part: &Part| matches!(part, Part::Writer { writer: other, .. } if *other == writer);
        let dial = self.random.below(self.dials.len() as u64) as usize;
        let Some(link) = self.dials[dial].1 else {
            return;
        };
        if self.streams.values().any(writes) {
            return;
        }
        let left = 1 + self.random.below(self.plan.habits.burst * 2);
        let number = book.open_stream([self.place, self.dials[dial].0], left);
        let opening = question(number, Wish::Now, 0);
        match self.desk.open_stream(link, "publish", &opening) {
            Ok(key) => {
                self.streams.insert(
                    key,
                    Part::Writer {
                        writer,
                        number,
                        left,
                    },
                );
                self.write_on(book, key);
            }
            Err(_) => book.reset_stream(number),
        }
    }

    /// Writes until there is no room or nothing left.
    fn write_on(&mut self, book: &mut Book, key: Key) {
        while let Some(Part::Writer { number, left, .. }) = self.streams.get(&key) {
            let number = *number;
            if *left == 0 {
                return self.desk.finish_stream(key);
            }
            let bytes = self.length();
            let payload = question(book.next_in(number), Wish::Now, bytes);
            // Room is told of, and so is the loss of the stream.
            if self.desk.stream_send(key, &payload).is_err() {
                return;
            }
            book.wrote(number);
            if let Some(Part::Writer { left, .. }) = self.streams.get_mut(&key) {
                *left -= 1;
            }
        }
    }

    pub(super) fn hear_stream(&mut self, book: &mut Book, key: Key, news: StreamNews) {
        match news {
            StreamNews::Opened(payload) => self.stream_opened(book, key, &payload),
            StreamNews::Data(payload) => self.stream_data(book, key, payload),
            StreamNews::End => self.stream_ended(book, key),
            StreamNews::Room => match self.streams.get(&key) {
                Some(Part::Writer { .. }) => self.write_on(book, key),
                Some(Part::Outlet { inlet, .. }) => self.pass_on(*inlet),
                _ => {}
            },
            StreamNews::Acknowledged(count) => self.stream_acknowledged(book, key, count),
            StreamNews::Reset => self.stream_lost(book, key),
            StreamNews::Closed => self.stream_closed(book, key),
        }
    }

    fn stream_opened(&mut self, book: &mut Book, key: Key, opening: &[u8]) {
        let number = number_of(opening);
        self.desk.await_stream(key);
        match self.trade {
            Trade::Broker => {
                book.mark("a stream was opened");
                self.streams.insert(key, Part::Reader { number });
                // This side has nothing to say.
                self.desk.finish_stream(key);
            }
            Trade::Gateway => {
                let broker = self.dials.first().and_then(|(_, link)| *link);
                let opened = broker.map(|link| self.desk.open_stream(link, "publish", opening));
                match opened {
                    Some(Ok(outlet)) => self.join(key, outlet),
                    _ => self.desk.reset_stream(key, FaultCode::Unavailable),
                }
            }
            _ => self.desk.reset_stream(key, FaultCode::NoHandler),
        }
    }

    fn join(&mut self, inlet: Key, outlet: Key) {
        let pipe = Pipe {
            outlet,
            waiting: Vec::new(),
            held: VecDeque::new(),
            has_ended: false,
        };
        self.streams.insert(inlet, Part::Inlet(pipe));
        let acknowledged = 0;
        self.streams.insert(
            outlet,
            Part::Outlet {
                inlet,
                acknowledged,
            },
        );
        self.desk.finish_stream(inlet);
    }

    fn stream_data(&mut self, book: &mut Book, key: Key, payload: Vec<u8>) {
        match self.streams.get_mut(&key) {
            Some(Part::Reader { number }) => {
                let (number, bytes) = (*number, payload.len() as u64);
                book.read(number, number_of(&payload));
                match self.random.below(20) {
                    // A slow reader.
                    0 => {
                        let pause = self.random.below(50 * MILLI);
                        self.later(book.now, pause, Task::Consume(key, bytes));
                    }
                    _ => self.consume_stream(book, key, bytes),
                }
            }
            Some(Part::Inlet(pipe)) => {
                pipe.held.push_back(payload.len() as u64);
                pipe.waiting.push(payload);
                self.pass_on(key);
            }
            _ => {}
        }
    }

    pub(super) fn consume_stream(&mut self, book: &mut Book, key: Key, bytes: u64) {
        if let Some(Part::Reader { number }) = self.streams.get(&key) {
            book.consume(*number);
            self.desk.release_stream(key, 1, bytes);
        }
    }

    /// Passes on what waits, as far as there is room.
    fn pass_on(&mut self, inlet: Key) {
        let Some(Part::Inlet(pipe)) = self.streams.get_mut(&inlet) else {
            return;
        };
        let outlet = pipe.outlet;
        let sent = pipe.waiting.iter();
        let sent = sent.take_while(|payload| self.desk.stream_send(outlet, payload).is_ok());
        let sent = sent.count();
        pipe.waiting.drain(..sent);
        if pipe.waiting.is_empty() && pipe.has_ended {
            self.desk.finish_stream(outlet);
        }
    }

    fn stream_ended(&mut self, book: &mut Book, key: Key) {
        match self.streams.get_mut(&key) {
            Some(Part::Reader { number }) => book.end_stream(*number),
            Some(Part::Inlet(pipe)) => {
                pipe.has_ended = true;
                self.pass_on(key);
            }
            _ => {}
        }
    }

    fn stream_acknowledged(&mut self, book: &mut Book, key: Key, count: u64) {
        match self.streams.get_mut(&key) {
            Some(Part::Writer { number, .. }) => book.acknowledged(*number, count),
            Some(Part::Outlet {
                inlet,
                acknowledged,
            }) => {
                let (inlet, new) = (*inlet, count.saturating_sub(*acknowledged));
                *acknowledged = count;
                self.acknowledge(inlet, new);
            }
            _ => {}
        }
    }

    /// What the next hop has consumed is consumed here.
    fn acknowledge(&mut self, inlet: Key, count: u64) {
        if let Some(Part::Inlet(pipe)) = self.streams.get_mut(&inlet) {
            let bytes = pipe.held.drain(..count as usize).sum();
            self.desk.release_stream(inlet, count as u32, bytes);
        }
    }

    /// A stream was given up by the peer, or its connection is gone.
    pub(super) fn stream_lost(&mut self, book: &mut Book, key: Key) {
        match self.streams.remove(&key) {
            Some(Part::Writer { number, .. }) => book.reset_stream(number),
            Some(Part::Reader { .. }) => book.mark("a stream was cut"),
            Some(Part::Inlet(pipe)) => self.give_up_stream(pipe.outlet),
            Some(Part::Outlet { inlet, .. }) => self.give_up_stream(inlet),
            None => {}
        }
    }

    fn give_up_stream(&mut self, key: Key) {
        if self.streams.remove(&key).is_some() {
            self.desk.reset_stream(key, FaultCode::Unavailable);
        }
    }

    fn stream_closed(&mut self, book: &mut Book, key: Key) {
        if let Some(Part::Writer { number, .. }) = self.streams.remove(&key) {
            book.close_stream(number);
        }
    }

    fn may_begin(&self) -> bool {
        self.stage == Stage::Working && self.mood != Mood::Silent
    }

    pub(super) fn hire_writers(&mut self, now: u64) {
        for writer in 0..self.plan.habits.writers {
            self.later(now, 0, Task::Open(writer));
        }
    }
}
