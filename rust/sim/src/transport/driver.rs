//! The simulator's counterpart of the Python binding. It drives one engine like an event loop and
//! maps names to keys, without protocol rules of its own.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use ztransport_engine::{
    Batch, CallKey, ConnectionKey, Engine, EngineSettings, Failure, FailureKind, NodeKey,
    NodeSettings, PeerEvent, PeerKey, Poll, Value,
};
use ztransport_proto::event::{Event, Payload};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use super::holdings::Holdings;
use super::machine::Machine;

/// A peer as an application holds it.
pub(super) type Link = usize;

/// A peer's request or stream. Unlike wire ids, the serial number is never reused.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    serial: u64,
    pub(super) connection: ConnectionKey,
    pub(super) id: u64,
}

impl PartialEq for Asked {
    fn eq(&self, other: &Asked) -> bool {
        self.serial == other.serial
    }
}

impl Eq for Asked {}

impl PartialOrd for Asked {
    fn partial_cmp(&self, other: &Asked) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Asked {
    fn cmp(&self, other: &Asked) -> Ordering {
        self.serial.cmp(&other.serial)
    }
}

/// An event for the application.
#[derive(Debug)]
pub(super) enum AppEvent {
    /// A peer was accepted, or a dialled one is up.
    Up(Link),
    /// A peer is gone for good.
    Gone(Link),
    /// Refused messages may be sent again.
    Room(Link),
    /// A request for a handler.
    Request {
        asked: Asked,
        link: Link,
        subject: String,
        payload: Vec<u8>,
        deadline: Option<Time>,
    },
    /// The handler of a request is cancelled.
    Cancelled(Asked),
    /// A one-way message. It is consumed when `consume` says so.
    Message {
        subject: String,
        payload: Vec<u8>,
        place: Place,
    },
    /// A connection has ended.
    Closed,
    /// An impostor was turned away.
    Refused,
    /// Messages that were passed on are lost, and the engine says so.
    Undelivered,
    /// Something about a stream.
    Stream(Asked, StreamEvent),
    /// A call has ended.
    Ended(u64, Result<Vec<u8>, (FaultCode, Retry)>),
    /// A node has nothing in flight any more.
    Drained(NodeKey),
}

/// An event for a stream's owner.
#[derive(Debug)]
pub(super) enum StreamEvent {
    Opened(Vec<u8>),
    Data(Vec<u8>),
    End,
    Room,
    /// So many messages were consumed since the stream was opened.
    Acknowledged(u64),
    Reset(FaultCode),
    Closed,
}

/// Where the credit of a one-way message comes from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Place {
    pub(super) connection: ConnectionKey,
    pub(super) number: u16,
    pub(super) bytes: u64,
}

pub(super) struct Held {
    pub(super) peer: PeerKey,
    pub(super) is_up: bool,
    pub(super) is_gone: bool,
}

/// An engine and the binding's state for it.
pub(super) struct Driver {
    pub(super) engine: Engine<Machine>,
    pub(super) batch: Batch,
    /// Subjects by connection and number.
    subjects: BTreeMap<ConnectionKey, BTreeMap<u16, String>>,
    pub(super) links: Vec<Held>,
    pub(super) calls: BTreeMap<u64, CallKey>,
    /// Calls that were withdrawn, and of which nothing more may be heard.
    pub(super) withdrawn: BTreeSet<u64>,
    /// Requests whose handlers run, and streams, by connection and id.
    pub(super) running: BTreeMap<(ConnectionKey, u64), Asked>,
    pub(super) streams: BTreeMap<(ConnectionKey, u64), Asked>,
    /// What the application has and did not answer or consume.
    pub(super) holdings: Holdings,
    serial: u64,
    pub(super) token: u64,
    /// What happened to peers, in words.
    pub(super) diary: Vec<String>,
    /// What the engine did that it must not do.
    pub(super) offence: Option<String>,
}

impl Driver {
    pub(super) fn new(machine: Machine) -> Driver {
        let engine = Engine::on(machine, EngineSettings::default());
        Driver {
            engine: engine.expect("a simulated machine has a clock"),
            batch: Batch::new(),
            subjects: BTreeMap::new(),
            links: Vec::new(),
            calls: BTreeMap::new(),
            withdrawn: BTreeSet::new(),
            running: BTreeMap::new(),
            streams: BTreeMap::new(),
            holdings: Holdings::default(),
            serial: 0,
            token: 0,
            diary: Vec::new(),
            offence: None,
        }
    }

    pub(super) fn open(&mut self, settings: NodeSettings) -> NodeKey {
        let node = self.engine.open_node(settings);
        node.expect("the settings of a plan are in range")
    }

    /// The next thing to tell the application; none when the turn is over. `true`: there is more.
    pub(super) fn poll(&mut self, news: &mut Vec<AppEvent>) -> Poll {
        let mut batch = std::mem::take(&mut self.batch);
        let polled = self.engine.poll(&mut batch);
        let polled = polled.expect("the simulated poller does not fail");
        if polled == Poll::Work {
            for notice in std::mem::take(&mut batch.notices) {
                self.notice(batch.peer, batch.node, notice, news);
            }
            // Names of subjects come with the first message that uses them.
            let named = self.subjects.entry(batch.connection).or_default();
            named.extend(batch.subjects.drain(..));
            for event in std::mem::take(&mut batch.events) {
                self.event(&batch, event, news);
            }
        }
        self.batch = batch;
        polled
    }

    fn notice(
        &mut self,
        peer: PeerKey,
        node: NodeKey,
        notice: PeerEvent,
        news: &mut Vec<AppEvent>,
    ) {
        if !matches!(notice, PeerEvent::Room | PeerEvent::Failed { .. }) {
            self.diary.push(format!("{peer:?}: {notice:?}"));
        }
        match notice {
            PeerEvent::Accepted => {
                let link = self.hold(peer);
                self.links[link].is_up = true;
                news.push(AppEvent::Up(link));
            }
            PeerEvent::Up => {
                if let Some(link) = self.link_of(peer) {
                    self.links[link].is_up = true;
                    news.extend([AppEvent::Up(link), AppEvent::Room(link)]);
                }
            }
            PeerEvent::Ended { connection, .. } => {
                self.end(connection, news);
                news.push(AppEvent::Closed);
            }
            PeerEvent::Room => news.extend(self.link_of(peer).map(AppEvent::Room)),
            PeerEvent::ConnectFailed { value, .. } => self.lose(peer, value, news),
            PeerEvent::Down { gone: None, .. } => {
                if let Some(link) = self.link_of(peer) {
                    self.links[link].is_up = false;
                    news.push(AppEvent::Room(link));
                }
            }
            PeerEvent::Down {
                gone: Some(value), ..
            } => self.lose(peer, value, news),
            PeerEvent::Failed {
                token,
                retry,
                error,
            } => self.complete(token, Err((code_of(&error), retry)), news),
            PeerEvent::Refused { error } if matches!(error.kind(), FailureKind::Tls(_)) => {
                news.push(AppEvent::Refused);
            }
            PeerEvent::Undelivered { .. } => news.push(AppEvent::Undelivered),
            PeerEvent::Drained => news.push(AppEvent::Drained(node)),
            _ => {}
        }
    }

    fn event(&mut self, batch: &Batch, event: Event, news: &mut Vec<AppEvent>) {
        match event {
            Event::Reply { token, payload } => {
                self.complete(token, Ok(batch.bytes(&payload).to_vec()), news);
            }
            Event::Fault {
                token, code, retry, ..
            } => self.complete(token, Err((code, retry)), news),
            Event::Expired { token } => {
                let error = (FaultCode::DeadlineExceeded, Retry::Unknown);
                self.complete(token, Err(error), news);
            }
            Event::Request {
                id,
                subject,
                deadline,
                payload,
                ..
            } => {
                let number = subject;
                let Some((link, subject)) = self.route(batch, number) else {
                    return;
                };
                // Zeebe's protocol does not tell them apart.
                let is_one_way = subject.starts_with("event");
                if is_one_way && self.engine.take_as_send(batch.connection, id) {
                    return news.push(message(batch, subject, number, &payload));
                }
                let asked = self.name(batch.connection, id);
                self.running.insert((batch.connection, id), asked);
                self.holdings.add(asked, payload.len() as u64);
                news.push(AppEvent::Request {
                    asked,
                    link,
                    subject,
                    payload: batch.bytes(&payload).to_vec(),
                    deadline,
                });
            }
            Event::Cancelled { id } => {
                let cancelled = self.running.remove(&(batch.connection, id));
                news.extend(cancelled.map(AppEvent::Cancelled));
            }
            Event::Send {
                subject: number,
                payload,
                ..
            } => {
                let Some((_, subject)) = self.route(batch, number) else {
                    return;
                };
                news.push(message(batch, subject, number, &payload));
            }
            Event::Room { .. } | Event::RequestRoom => {
                news.extend(self.link_of(batch.peer).map(AppEvent::Room));
            }
            other => self.stream_event(batch, other, news),
        }
    }

    fn stream_event(&mut self, batch: &Batch, event: Event, news: &mut Vec<AppEvent>) {
        let (id, said) = match event {
            Event::StreamOpened {
                id,
                subject,
                payload,
                ..
            } => {
                if self.route(batch, subject).is_none() {
                    return;
                }
                let stream = self.name(batch.connection, id);
                self.streams.insert((batch.connection, id), stream);
                (id, StreamEvent::Opened(batch.bytes(&payload).to_vec()))
            }
            Event::StreamData { id, payload } => {
                (id, StreamEvent::Data(batch.bytes(&payload).to_vec()))
            }
            Event::StreamEnd { id } => (id, StreamEvent::End),
            Event::StreamRoom { id } => (id, StreamEvent::Room),
            Event::StreamAcknowledged { id, count } => (id, StreamEvent::Acknowledged(count)),
            Event::StreamReset { id, code, .. } => (id, StreamEvent::Reset(code)),
            Event::StreamClosed { id } => (id, StreamEvent::Closed),
            _ => return,
        };
        let place = (batch.connection, id);
        let found = match said {
            StreamEvent::Reset(_) | StreamEvent::Closed => self.streams.remove(&place),
            _ => self.streams.get(&place).copied(),
        };
        if let Some(stream) = found {
            match &said {
                StreamEvent::Data(payload) => self.holdings.add(stream, payload.len() as u64),
                StreamEvent::Reset(_) | StreamEvent::Closed => self.holdings.drop_all(stream),
                _ => {}
            }
        }
        news.extend(found.map(|stream| AppEvent::Stream(stream, said)));
    }

    pub(super) fn name(&mut self, connection: ConnectionKey, id: u64) -> Asked {
        self.serial += 1;
        let serial = self.serial;
        Asked {
            serial,
            connection,
            id,
        }
    }

    pub(super) fn hold(&mut self, peer: PeerKey) -> Link {
        let link = self.links.len();
        self.links.push(Held {
            peer,
            is_up: false,
            is_gone: false,
        });
        let kept = self.engine.peer_value(peer);
        kept.expect("its end was not told yet").set(link);
        link
    }

    pub(super) fn link_of(&mut self, peer: PeerKey) -> Option<Link> {
        self.engine.peer_value(peer)?.get_mut().copied()
    }

    /// Whose link it is, and the name of the peer's subject.
    fn route(&mut self, batch: &Batch, number: u16) -> Option<(Link, String)> {
        let link = self.link_of(batch.peer)?;
        let subjects = self.subjects.get(&batch.connection)?;
        Some((link, subjects.get(&number)?.clone()))
    }

    /// A connection has ended, and what came by it.
    fn end(&mut self, connection: ConnectionKey, news: &mut Vec<AppEvent>) {
        self.subjects.remove(&connection);
        for stream in take_all(&mut self.streams, connection) {
            self.holdings.drop_all(stream);
            news.push(AppEvent::Stream(
                stream,
                StreamEvent::Reset(FaultCode::Unavailable),
            ));
        }
        news.extend(take_all(&mut self.running, connection).map(AppEvent::Cancelled));
    }

    /// Bytes that each connection has brought and that this process still holds.
    pub(super) fn held_bytes(&self) -> impl Iterator<Item = (ConnectionKey, u64)> {
        self.subjects.keys().map(|connection| {
            let in_engine = self.engine.held_bytes(*connection) as u64;
            (*connection, in_engine + self.holdings.of(*connection))
        })
    }

    /// A peer is gone for good, and what was kept with it comes back.
    fn lose(&mut self, peer: PeerKey, mut value: Value, news: &mut Vec<AppEvent>) {
        let Some(link) = value.take::<Link>() else {
            let offence = format!("what was kept with {peer:?} did not come back");
            self.offence.get_or_insert(offence);
            return;
        };
        (self.links[link].is_up, self.links[link].is_gone) = (false, true);
        news.push(AppEvent::Gone(link));
    }

    fn complete(
        &mut self,
        token: u64,
        result: Result<Vec<u8>, (FaultCode, Retry)>,
        news: &mut Vec<AppEvent>,
    ) {
        if self.calls.remove(&token).is_some() {
            news.push(AppEvent::Ended(token, result));
        } else if self.withdrawn.contains(&token) || token == 0 || token > self.token {
            let offence = format!("token {token} was withdrawn and ends as {result:?}");
            self.offence.get_or_insert(offence);
        }
    }
}

fn message(batch: &Batch, subject: String, number: u16, payload: &Payload) -> AppEvent {
    AppEvent::Message {
        subject,
        payload: batch.bytes(payload).to_vec(),
        place: Place {
            connection: batch.connection,
            number,
            bytes: payload.len() as u64,
        },
    }
}

/// Takes out what belongs to one connection.
fn take_all(
    all: &mut BTreeMap<(ConnectionKey, u64), Asked>,
    connection: ConnectionKey,
) -> impl Iterator<Item = Asked> + use<> {
    let own = all.range((connection, 0)..=(connection, u64::MAX));
    let own: Vec<_> = own.map(|(place, asked)| (*place, *asked)).collect();
    for (place, _) in &own {
        all.remove(place);
    }
    own.into_iter().map(|(_, asked)| asked)
}

/// What a caller is told of a failure.
fn code_of(error: &Failure) -> FaultCode {
    match error.kind() {
        FailureKind::DeadlineExceeded => FaultCode::DeadlineExceeded,
        FailureKind::ShuttingDown => FaultCode::ShuttingDown,
        FailureKind::Limit(_) => FaultCode::Overloaded,
        _ => FaultCode::Unavailable,
    }
}
