//! The publish/subscribe load pattern: publishers stream messages to a broker, which delivers each
//! to every subscriber.
//!
//! `ztransport.broker` describes the broker's side. A message carries its own timestamps, so
//! deliveries need no lookup table. It counts as in flight until every subscriber has it, so that a
//! closed loop cannot fill the broker's queue.

use std::collections::VecDeque;

use bytes::Bytes;
use ztransport_engine::{Batch, ConnectionKey, Engine, PeerEvent, Refusal};
use ztransport_proto::event::{Body, Event};
use ztransport_proto::limits::FRAGMENT_BYTES_MAX;

use crate::clock::now_nanos;
use crate::connections::Connections;
use crate::event_loop::EventLoop;
use crate::names;
use crate::pattern::{CALL_TIMEOUT, Negotiated, Pattern, SendResult};
use crate::spec::{Load, Spec, Target};
use crate::subscribe::Subscriptions;
use crate::window::{Schedule, Window};

const SUBJECT: &str = "publish";

/// One publisher's stream.
#[derive(Clone, Copy, Debug, Default)]
struct Stream {
    on: ConnectionKey,
    id: u64,
    sent: u64,
    acknowledged: u64,
    /// Number of this publisher's entries taken out of `PubSub::permits` because its stream had no
    /// flow-control credit. They are put back when credit arrives.
    parked: u32,
}

pub(crate) struct PubSub {
    publishers: Connections,
    streams: Vec<Stream>,
    subscriptions: Subscriptions,
    topic: String,
    metadata: Vec<u8>,
    /// Limits concurrency: holds a publisher's index once for each further message that it may send
    /// now. The publisher that has waited longest is first.
    permits: VecDeque<u32>,
    /// The publisher's index for each message that has not reached every subscriber, oldest first.
    in_flight: VecDeque<u32>,
    /// The number of messages in the current measurement that have reached every subscriber.
    delivered: u64,
    /// A reused buffer for assembling small messages.
    message: Vec<u8>,
}

impl PubSub {
    /// Connects all publishers and subscribers, and waits until the broker has confirmed the
    /// subscriptions.
    pub(crate) fn new(
        event_loop: &mut EventLoop,
        spec: &Spec,
        target: &Target,
    ) -> Result<PubSub, String> {
        let publishers = Connections::dial(event_loop, target, spec.publishers)?;
        // Dial the subscribers before opening any stream, because waiting for a dial discards all
        // other engine events.
        let subscribers = Connections::dial(event_loop, target, spec.subscribers)?;
        let subscriptions = Subscriptions::new(&mut event_loop.engine, subscribers, &spec.subject)?;
        let mut messages = PubSub {
            publishers,
            streams: vec![Stream::default(); spec.publishers],
            subscriptions,
            topic: spec.subject.clone(),
            metadata: spec.metadata()?,
            permits: VecDeque::new(),
            in_flight: VecDeque::new(),
            delivered: 0,
            message: Vec::new(),
        };
        for number in 0..spec.publishers as u32 {
            messages.open(&mut event_loop.engine, number);
        }
        messages.await_subscriptions(event_loop)?;
        Ok(messages)
    }

    /// Waits until the broker has confirmed every subscription. Messages that arrive meanwhile are
    /// left from an earlier measurement, and are discarded.
    fn await_subscriptions(&mut self, event_loop: &mut EventLoop) -> Result<(), String> {
        let until = now_nanos() + CALL_TIMEOUT.as_nanos() as u64;
        let mut before = Window::new(Schedule::Closed, now_nanos(), 0, 0);
        while !self.subscriptions.all_confirmed() {
            let again = event_loop.poll(&mut |engine, batch| {
                self.handle_batch(engine, batch, &mut before, now_nanos());
            })?;
            event_loop.engine.flush();
            if let Some((name, _)) = before.tally.errors().first_key_value() {
                return Err(format!("{name}: the broker refused a subscription"));
            }
            if until <= now_nanos() {
                return Err("the broker did not begin a subscription in time".to_owned());
            }
            if !again && !self.subscriptions.all_confirmed() {
                event_loop.wait(Some(until))?;
            }
        }
        Ok(())
    }

    fn open(&mut self, engine: &mut Engine, number: u32) {
        let topic = Body::Borrowed(self.topic.as_bytes());
        let stream = &mut self.streams[number as usize];
        let parked = std::mem::take(&mut stream.parked);
        match engine.open_stream(self.publishers.peer(number), SUBJECT, topic, &self.metadata) {
            Ok((on, id)) => {
                *stream = Stream {
                    on,
                    id,
                    ..Stream::default()
                };
                self.unpark(number, parked);
            }
            Err(_) => {
                self.publishers.close(number);
            }
        }
    }

    fn unpark(&mut self, number: u32, parked: u32) {
        for _ in 0..parked {
            self.permits.push_front(number);
        }
    }

    /// Publishes a message on the next stream that is below its concurrency limit and has
    /// flow-control credit.
    fn publish(&mut self, engine: &mut Engine, parts: [&[u8]; 3]) -> SendResult {
        while let Some(number) = self.permits.pop_front() {
            if !self.publishers.is_open(number) {
                continue;
            }
            let stream = &mut self.streams[number as usize];
            match engine.stream_send(stream.on, stream.id, joined(parts, &mut self.message)) {
                Ok(()) => {
                    stream.sent += 1;
                    self.in_flight.push_back(number);
                    return SendResult::Sent;
                }
                // Skip this stream for now. A later event reports either new flow-control credit or
                // the stream's end.
                Err(Refusal::WouldBlock | Refusal::Unknown) => stream.parked += 1,
                Err(refusal) => {
                    self.publishers.close(number);
                    return SendResult::Refused(names::refusal(refusal));
                }
            }
        }
        let any = self.publishers.is_any_open() && self.subscriptions.is_any_open();
        if any {
            SendResult::AtCapacity
        } else {
            SendResult::NoPeer
        }
    }

    /// Completes the messages that have reached every subscriber, which lets their publishers send
    /// as many new ones.
    fn complete_delivered(&mut self, window: &mut Window) {
        let sent = self.delivered + self.in_flight.len() as u64;
        let delivered = self.subscriptions.delivered_to_all().unwrap_or(sent);
        let ended = delivered.min(sent).saturating_sub(self.delivered);
        self.permits.extend(self.in_flight.drain(..ended as usize));
        self.delivered += ended;
        window.ended(ended);
    }

    /// Fails the unacknowledged messages of a publisher whose stream has ended, and returns their
    /// number.
    fn lost(&mut self, number: u32, name: &'static str, window: &mut Window) -> u64 {
        let stream = &mut self.streams[number as usize];
        let lost = stream.sent - stream.acknowledged;
        stream.sent = stream.acknowledged;
        window.failed(name, lost);
        self.remove_newest(number, lost);
        lost
    }

    fn remove_newest(&mut self, number: u32, mut count: u64) {
        for index in (0..self.in_flight.len()).rev() {
            if count > 0 && self.in_flight[index] == number {
                self.in_flight.remove(index);
                self.permits.push_back(number);
                count -= 1;
            }
        }
    }

    fn handle_publisher_batch(
        &mut self,
        engine: &mut Engine,
        batch: &Batch,
        number: u32,
        window: &mut Window,
    ) {
        for peer_event in &batch.peer_events {
            if let PeerEvent::Down { error, .. } = peer_event {
                let failure = error.as_ref().map(|error| names::failure(error.kind()));
                let name = failure.unwrap_or(names::LOST);
                let lost = self.lost(number, name, window);
                if self.publishers.close(number) && lost == 0 {
                    // No message was lost with the connection, but its loss still counts as one
                    // error.
                    window.tally.failed(name, 1);
                }
            }
        }
        for event in &batch.events {
            match event {
                Event::StreamAcknowledged { id, count } => self.acknowledged(number, *id, *count),
                Event::StreamCredit { .. } => {
                    let parked = std::mem::take(&mut self.streams[number as usize].parked);
                    self.unpark(number, parked);
                }
                Event::StreamReset { code, .. } => {
                    self.lost(number, names::fault(*code), window);
                    self.open(engine, number);
                }
                Event::GoAway { .. } if self.publishers.close(number) => {
                    window.tally.failed(names::GOING_AWAY, 1);
                }
                _ => {}
            }
        }
    }

    fn acknowledged(&mut self, number: u32, id: u64, count: u64) {
        let stream = &mut self.streams[number as usize];
        if stream.id == id {
            stream.acknowledged = count;
        }
    }
}

impl Pattern for PubSub {
    fn begin(&mut self, spec: &Spec) -> Result<(), String> {
        let each = match spec.load {
            Load::Closed {} => spec.window,
            Load::Open { .. } => spec.in_flight_max.div_ceil(spec.publishers),
        };
        let numbers = 0..spec.publishers as u32;
        self.permits = (0..each).flat_map(|_| numbers.clone()).collect();
        for stream in &mut self.streams {
            stream.parked = 0;
        }
        Ok(())
    }

    fn send(
        &mut self,
        engine: &mut Engine,
        payload: &Bytes,
        intended: u64,
        now: u64,
    ) -> SendResult {
        self.publish(
            engine,
            [&intended.to_le_bytes(), &now.to_le_bytes(), payload],
        )
    }

    fn handle_batch(&mut self, engine: &mut Engine, batch: &Batch, window: &mut Window, now: u64) {
        if let Some(number) = self.subscriptions.number(batch.peer) {
            let sent = self.delivered + self.in_flight.len() as u64;
            self.subscriptions
                .handle_batch(engine, batch, number, window, (now, sent));
            self.complete_delivered(window);
        } else if let Some(number) = self.publishers.number(batch.peer) {
            self.handle_publisher_batch(engine, batch, number, window);
        }
    }

    fn finish(&mut self, engine: &mut Engine) -> u64 {
        let count = self.in_flight.len() as u64;
        self.permits.append(&mut self.in_flight);
        self.delivered = 0;
        self.subscriptions.finish(engine);
        count
    }

    fn negotiated(&self) -> Option<Negotiated> {
        self.publishers.negotiated.clone()
    }
}

/// Concatenates the parts of a message. A small one is built in the reused `buffer`; a large one
/// gets its own allocation, because the engine keeps it while sending its fragments.
fn joined<'a>(parts: [&[u8]; 3], buffer: &'a mut Vec<u8>) -> Body<'a> {
    if parts.iter().map(|part| part.len()).sum::<usize>() > FRAGMENT_BYTES_MAX {
        return Body::Owned(parts.concat().into());
    }
    buffer.clear();
    for part in parts {
        buffer.extend_from_slice(part);
    }
    Body::Borrowed(buffer)
}
