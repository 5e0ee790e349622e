//! Two engines on loopback, driven by one thread until a condition holds.

pub mod raw;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use ztransport_engine::{
    Batch, ConnectionKey, ConnectionLimits, DialOptions, Engine, EngineSettings, NodeKey,
    NodeSettings, PeerEvent, PeerKey, Poll,
};
use ztransport_proto::event::{Body, Event};
use ztransport_proto::{Limits, Payload};
use ztransport_tls as tls;

/// A wait of this length means that the test has hung. It is not an assertion about speed.
pub const HUNG_SECONDS: i64 = 20;

const LONG: Duration = Duration::from_secs(30);

/// An event that an engine has delivered, with a copy of its payload.
#[derive(Debug)]
pub enum Observed {
    PeerEvent(PeerKey, PeerEvent),
    Event(ConnectionKey, Event, Vec<u8>),
}

pub struct Side {
    pub engine: Engine,
    pub node: NodeKey,
    pub seen: Vec<Observed>,
    /// The peer of the most recent batch.
    pub last: PeerKey,
    batch: Batch,
}

pub struct Certificates {
    pub server: Arc<tls::Material>,
    pub client: Arc<tls::Material>,
}

impl Side {
    pub fn new(name: &str, tls: Option<Arc<tls::Material>>) -> Side {
        Side::with(name, tls, Limits::default(), ConnectionLimits::default())
    }

    pub fn with(
        name: &str,
        tls: Option<Arc<tls::Material>>,
        limits: Limits,
        connection_limits: ConnectionLimits,
    ) -> Side {
        let mut engine = Engine::new(EngineSettings::default()).unwrap();
        let settings = NodeSettings {
            limits,
            connection_limits,
            ..node_settings(name, tls)
        };
        let node = engine.open_node(settings).unwrap();
        Side {
            engine,
            node,
            seen: Vec::new(),
            last: PeerKey::default(),
            batch: Batch::new(),
        }
    }

    /// Runs one loop iteration, and returns whether the engine is idle.
    pub fn turn(&mut self) -> bool {
        let idle = loop {
            match self.engine.poll(&mut self.batch).unwrap() {
                Poll::Work => self.keep(),
                Poll::Idle => break true,
                Poll::Yield => break false,
            }
        };
        self.engine.flush();
        idle
    }

    fn keep(&mut self) {
        let peer = self.batch.peer;
        self.last = peer;
        let events = self.batch.peer_events.drain(..);
        self.seen
            .extend(events.map(|event| Observed::PeerEvent(peer, event)));
        for event in &self.batch.events {
            let bytes = payload(event)
                .map(|p| self.batch.bytes(p).to_vec())
                .unwrap_or_default();
            let from = self.batch.connection;
            self.seen.push(Observed::Event(from, event.clone(), bytes));
        }
    }

    /// Replies to every observed request with its own payload, and returns all other events.
    pub fn echo(&mut self) -> Vec<Observed> {
        let mut rest = Vec::new();
        for seen in std::mem::take(&mut self.seen) {
            match seen {
                Observed::Event(from, Event::Request { id, .. }, bytes) => {
                    let body = bytes::Bytes::from(bytes);
                    let _ = self.engine.reply(from, id, Body::Owned(body));
                }
                other => rest.push(other),
            }
        }
        rest
    }

    pub fn peer_events(&self) -> Vec<&PeerEvent> {
        let event = |seen: &'_ Observed| matches!(seen, Observed::PeerEvent(..));
        self.seen
            .iter()
            .filter(|seen| event(seen))
            .map(|seen| match seen {
                Observed::PeerEvent(_, event) => event,
                Observed::Event(..) => unreachable!("only peer events are left"),
            })
            .collect()
    }
}

/// Returns the settings of a node with default limits.
pub fn node_settings(name: &str, tls: Option<Arc<tls::Material>>) -> NodeSettings {
    NodeSettings {
        cluster: "test".to_owned(),
        node_id: name.to_owned(),
        advertise: String::new(),
        roles: Vec::new(),
        limits: Limits::default(),
        tls,
        accept: None,
        dial: None,
        connection_limits: ConnectionLimits::default(),
        zeebe: ztransport_engine::ZeebeSettings::default(),
    }
}

fn payload(event: &Event) -> Option<&Payload> {
    match event {
        Event::Request { payload, .. }
        | Event::Reply { payload, .. }
        | Event::Send { payload, .. }
        | Event::StreamOpened { payload, .. }
        | Event::StreamData { payload, .. } => Some(payload),
        Event::Fault { text, .. } | Event::GoAway { text, .. } => Some(text),
        _ => None,
    }
}

/// Runs the engines in `sides` until `done` returns `true`. `done` is called after each loop
/// iteration and may act as the application, for example by replying to requests.
pub fn drive(sides: &mut [Side], mut done: impl FnMut(&mut [Side]) -> bool) {
    let hung_at = Instant::now() + Duration::from_secs(HUNG_SECONDS as u64);
    loop {
        assert!(Instant::now() < hung_at, "not done in {HUNG_SECONDS} s");
        let mut idle = true;
        for side in sides.iter_mut() {
            idle &= side.turn();
        }
        if done(sides) {
            return;
        }
        for side in sides.iter_mut() {
            side.engine.flush();
        }
        if idle {
            wait(sides);
        }
    }
}

fn wait(sides: &[Side]) {
    let mut descriptors: Vec<_> = sides
        .iter()
        .map(|side| PollFd::from_borrowed_fd(side.engine.as_fd(), PollFlags::IN))
        .collect();
    let limit = Timespec {
        tv_sec: HUNG_SECONDS,
        tv_nsec: 0,
    };
    let ready = poll(&mut descriptors, Some(&limit)).unwrap();
    assert!(
        ready > 0,
        "nothing happened for {HUNG_SECONDS} s: {:#?}",
        sides.iter().map(|s| &s.seen).collect::<Vec<_>>()
    );
}

/// Connects the client to the server. Returns `[server, client]` and the client's key for the
/// server.
pub fn connected(server: Side, client: Side, address: &str) -> ([Side; 2], PeerKey) {
    let mut sides = [server, client];
    let node = sides[0].node;
    let address = sides[0].engine.listen(node, address).unwrap();
    let node = sides[1].node;
    let peer = sides[1]
        .engine
        .connect(node, &address, &DialOptions::POOLED)
        .unwrap();
    drive(&mut sides, |sides| {
        let failed = sides[1].peer_events().iter().find_map(|event| match event {
            PeerEvent::ConnectFailed { error, .. } => Some(error.to_string()),
            _ => None,
        });
        assert_eq!(failed, None);
        sides[1].engine.is_up(peer) && !sides[0].seen.is_empty()
    });
    sides[0].seen.clear();
    sides[1].seen.clear();
    (sides, peer)
}

/// Sends a request with a timeout that is longer than any test.
pub fn send_request(side: &mut Side, peer: PeerKey, token: u64) {
    let body = Body::Borrowed(b"x");
    let request = side
        .engine
        .request(peer, "echo", body, Some(LONG), &[], token);
    request.unwrap();
}

/// Returns the tokens of the requests that have received a reply.
pub fn replied_tokens(side: &Side) -> Vec<u64> {
    let token = |seen: &Observed| match seen {
        Observed::Event(_, Event::Reply { token, .. }, _) => Some(*token),
        _ => None,
    };
    side.seen.iter().filter_map(token).collect()
}

/// A TLS clock that is fixed at a number of seconds since 1970.
#[derive(Debug)]
pub struct FixedClock(pub u64);

impl rustls::time_provider::TimeProvider for FixedClock {
    fn current_time(&self) -> Option<rustls::pki_types::UnixTime> {
        let since = Duration::from_secs(self.0);
        Some(rustls::pki_types::UnixTime::since_unix_epoch(since))
    }
}

/// Returns mutual TLS material under a new CA, with a server certificate for loopback.
pub fn certificates() -> Certificates {
    certificates_for(
        &["127.0.0.1", "::1", "localhost"],
        tls::ClientAuth::Required,
    )
}

pub fn certificates_for(names: &[&str], client_auth: tls::ClientAuth) -> Certificates {
    let ca = new_ca();
    let server = leaf(&ca, names);
    let client = leaf(&ca, &["client"]);
    Certificates {
        server: material(server, &ca.1, client_auth),
        client: material(client, &ca.1, tls::ClientAuth::None),
    }
}

pub type Ca = (rcgen::Issuer<'static, rcgen::KeyPair>, String);

pub fn new_ca() -> Ca {
    let mut params = rcgen::CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = params.self_signed(&key).unwrap().pem();
    (rcgen::Issuer::new(params, key), pem)
}

pub fn leaf(ca: &Ca, names: &[&str]) -> (String, String) {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let params = rcgen::CertificateParams::new(names).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    (
        params.signed_by(&key, &ca.0).unwrap().pem(),
        key.serialize_pem(),
    )
}

pub fn material(
    leaf: (String, String),
    trust: &str,
    client_auth: tls::ClientAuth,
) -> Arc<tls::Material> {
    let options = tls::Options {
        certificate_chain: Some(tls::Source::Bytes(leaf.0.into_bytes())),
        private_key: Some(tls::Source::Bytes(leaf.1.into_bytes())),
        trust: vec![tls::TrustSource::Source(tls::Source::Bytes(
            trust.as_bytes().to_vec(),
        ))],
        client_auth,
        ..tls::Options::default()
    };
    tls::Material::load(&options).unwrap()
}
