//! The subscribers of the publish/subscribe pattern, and their delivery counts.

use ztransport_engine::{Batch, ConnectionKey, Engine, PeerEvent, PeerKey};
use ztransport_proto::event::{Body, Event};

use crate::connections::Connections;
use crate::names;
use crate::spec::TIMESTAMPS_BYTES;
use crate::window::Window;

const SUBJECT: &str = "subscribe";
/// The benchmark's server sets this bit in a message's send timestamp to tell subscribers that its
/// handler rejected the message.
const REJECTED: u64 = 1 << 63;
/// The server sets this bit too if the rejection was `Overloaded`.
const SHED: u64 = 1 << 62;

/// One subscriber's stream.
#[derive(Clone, Copy, Debug, Default)]
struct Subscription {
    on: ConnectionKey,
    id: u64,
    /// Whether the broker has confirmed the subscription, which it does with the stream's first
    /// message.
    is_confirmed: bool,
    /// Messages received in this measurement window.
    delivered: u64,
}

pub(crate) struct Subscriptions {
    subscribers: Connections,
    subscriptions: Vec<Subscription>,
}

impl Subscriptions {
    /// Opens a subscription to `topic` on each connection.
    pub(crate) fn new(
        engine: &mut Engine,
        subscribers: Connections,
        topic: &str,
    ) -> Result<Subscriptions, String> {
        let mut subscriptions = Vec::with_capacity(subscribers.count());
        for number in 0..subscribers.count() as u32 {
            let (peer, body) = (subscribers.peer(number), Body::Borrowed(topic.as_bytes()));
            let opened = engine.open_stream(peer, SUBJECT, body, &[]);
            let (on, id) =
                opened.map_err(|error| format!("{}: subscribe", names::refusal(error)))?;
            subscriptions.push(Subscription {
                on,
                id,
                ..Subscription::default()
            });
        }
        Ok(Subscriptions {
            subscribers,
            subscriptions,
        })
    }

    pub(crate) fn all_confirmed(&self) -> bool {
        self.subscriptions.iter().all(|one| one.is_confirmed)
    }

    pub(crate) fn number(&self, peer: PeerKey) -> Option<u32> {
        self.subscribers.number(peer)
    }

    pub(crate) fn is_any_open(&self) -> bool {
        self.subscribers.is_any_open()
    }

    /// The number of messages of the current measurement that every connected subscriber has
    /// received; `None` if no subscriber is left.
    pub(crate) fn delivered_to_all(&self) -> Option<u64> {
        let open = |number: &usize| self.subscribers.is_open(*number as u32);
        (0..self.subscriptions.len())
            .filter(open)
            .map(|number| self.subscriptions[number].delivered)
            .min()
    }

    /// Handles a batch of engine events for one subscriber, and records the messages delivered to
    /// it. `sent` is the number of messages published so far.
    pub(crate) fn handle_batch(
        &mut self,
        engine: &mut Engine,
        batch: &Batch,
        number: u32,
        window: &mut Window,
        (now, sent): (u64, u64),
    ) {
        for peer_event in &batch.peer_events {
            if let PeerEvent::Down { error, .. } = peer_event {
                let failure = error.as_ref().map(|error| names::failure(error.kind()));
                self.ended(number, failure.unwrap_or(names::LOST), window, sent);
            }
        }
        let (mut count, mut bytes) = (0, 0);
        for event in &batch.events {
            match event {
                Event::StreamData { payload, .. } => {
                    count += 1;
                    bytes += payload.len() as u64;
                    self.delivered(number, batch.bytes(payload), window, now);
                }
                Event::StreamEnd { .. } => self.ended(number, names::GOING_AWAY, window, sent),
                Event::StreamReset { code, .. } => {
                    self.ended(number, names::fault(*code), window, sent);
                }
                _ => {}
            }
        }
        if count > 0 {
            let id = self.subscriptions[number as usize].id;
            engine.release_stream(batch.connection, id, count, bytes);
        }
    }

    /// Records a message that a subscriber received. The stream's first message only confirms the
    /// subscription, and messages scheduled before this measurement began are ignored.
    fn delivered(&mut self, number: u32, message: &[u8], window: &mut Window, now: u64) {
        let subscription = &mut self.subscriptions[number as usize];
        if !subscription.is_confirmed {
            subscription.is_confirmed = true;
        } else if let Some((intended, sent)) = timestamps(message)
            && intended >= window.begin()
        {
            subscription.delivered += 1;
            window
                .tally
                .completed(intended, sent & !(REJECTED | SHED), now);
            window.tally.rejected += u64::from(sent & REJECTED != 0);
            window.tally.shed += u64::from(sent & SHED != 0);
            window.tally.bytes += message.len() as u64;
        }
    }

    /// Ends a subscription, and counts the messages that it has missed as errors. Later calls do
    /// nothing.
    fn ended(&mut self, number: u32, name: &'static str, window: &mut Window, sent: u64) {
        if self.subscribers.is_open(number) {
            self.subscribers.close(number);
            let missed = sent.saturating_sub(self.subscriptions[number as usize].delivered);
            // Losing a subscriber that has missed nothing still counts as one error.
            window.tally.failed(name, missed.max(1));
        }
    }

    /// Resets the delivery counts after a measurement, and acknowledges all received messages so
    /// that the broker can drop them.
    pub(crate) fn finish(&mut self, engine: &mut Engine) {
        for subscription in &mut self.subscriptions {
            subscription.delivered = 0;
            engine.flush_credit_stream(subscription.on, subscription.id);
        }
        engine.flush();
    }
}

/// Parses a message's scheduled and actual send times.
fn timestamps(message: &[u8]) -> Option<(u64, u64)> {
    let timestamps = message.first_chunk::<TIMESTAMPS_BYTES>()?;
    let (intended, sent) = timestamps.split_at(8);
    let nanos = |bytes: &[u8]| bytes.try_into().ok().map(u64::from_le_bytes);
    Some((nanos(intended)?, nanos(sent)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_parsed_unless_the_message_is_too_short() {
        let mut message = 7_u64.to_le_bytes().to_vec();
        message.extend_from_slice(&9_u64.to_le_bytes());
        assert_eq!(timestamps(&message), Some((7, 9)));
        message.push(1);
        assert_eq!(timestamps(&message), Some((7, 9)));
        assert_eq!(timestamps(&message[..15]), None);
    }
}
