//! The scheduler may pause an engine at any point, also between its clock reading and its input.

use std::cell::Cell;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::rc::Rc;
use std::time::{Duration, Instant};

use ztransport_engine::os::{Os, Ready, SockAddr, Source};
use ztransport_engine::{
    Batch, DialOptions, Engine, EngineSettings, NodeKey, Poll, Protocol, System,
};
use ztransport_proto::{Body, Event, Time};

use crate::pair::{HUNG_SECONDS, node_settings, raw};

const PAUSE: Duration = Duration::from_millis(20);
/// An empty HTTP/2 SETTINGS frame.
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
/// HTTP/2's RST_STREAM with CANCEL for the first stream, as grpc-go sends it at a call's deadline.
const RESET: [u8; 13] = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 8];

/// The bytes that a peer writes to its socket at the end of the next pause.
type LateInput = Rc<Cell<Option<(TcpStream, Vec<u8>)>>>;

/// The real system, whose next call of the poller is delayed if there is late input.
struct PausingSystem {
    system: System,
    late_input: LateInput,
}

impl Os for PausingSystem {
    type Socket = <System as Os>::Socket;
    type Clock = <System as Os>::Clock;

    fn wait(&self, ready: &mut Vec<Ready>) -> io::Result<()> {
        if let Some((mut peer, bytes)) = self.late_input.take() {
            std::thread::sleep(PAUSE);
            peer.write_all(&bytes)?;
        }
        self.system.wait(ready)
    }

    fn clock(&self) -> io::Result<Self::Clock> {
        self.system.clock()
    }

    fn seed(&self) -> u64 {
        self.system.seed()
    }

    fn connect(&self, address: &SockAddr) -> io::Result<Self::Socket> {
        self.system.connect(address)
    }

    fn listen(&self, address: &SockAddr) -> io::Result<Self::Socket> {
        self.system.listen(address)
    }

    fn add(&self, socket: &Self::Socket, source: Source, writable: bool) -> io::Result<()> {
        self.system.add(socket, source, writable)
    }

    fn watch(
        &self,
        socket: &Self::Socket,
        source: Source,
        readable: bool,
        writable: bool,
    ) -> io::Result<()> {
        self.system.watch(socket, source, readable, writable)
    }

    fn remove(&self, socket: &Self::Socket) {
        self.system.remove(socket);
    }
}

struct PausedSide {
    engine: Engine<PausingSystem>,
    node: NodeKey,
    late_input: LateInput,
    has_peer: bool,
    events: Vec<Event>,
}

impl PausedSide {
    fn new() -> PausedSide {
        let late_input = LateInput::default();
        let system = PausingSystem {
            system: System::new().unwrap(),
            late_input: Rc::clone(&late_input),
        };
        let mut engine = Engine::on(system, EngineSettings::default()).unwrap();
        let node = engine.open_node(node_settings("paused", None)).unwrap();
        PausedSide {
            engine,
            node,
            late_input,
            has_peer: false,
            events: Vec::new(),
        }
    }

    fn run_until(&mut self, is_done: impl Fn(&PausedSide) -> bool) {
        let hung_at = Instant::now() + Duration::from_secs(HUNG_SECONDS as u64);
        let mut batch = Batch::new();
        while !is_done(self) {
            assert!(Instant::now() < hung_at, "hung with {:?}", self.events);
            while self.engine.poll(&mut batch).unwrap() == Poll::Work {
                self.has_peer |= !batch.peer_events.is_empty();
                self.events.append(&mut batch.events);
            }
            self.engine.flush();
        }
    }

    fn receive_after_pause(&mut self, peer: &TcpStream, bytes: &[u8]) {
        let input = (peer.try_clone().unwrap(), bytes.to_vec());
        self.late_input.set(Some(input));
    }

    fn request_deadline(&self) -> Option<Time> {
        self.events.iter().find_map(|event| match event {
            Event::Request { deadline, .. } => *deadline,
            _ => None,
        })
    }
}

#[test]
fn a_grpc_call_expires_if_the_server_resets_it_after_its_deadline_during_a_pause() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let options = DialOptions {
        protocol: Protocol::Grpc,
        ..DialOptions::default()
    };
    let mut client = PausedSide::new();
    let dialled = client.engine.connect(client.node, &address, &options);
    let peer = dialled.unwrap();
    client.run_until(|client| !client.engine.connections(client.node).is_empty());
    let (mut server, _) = listener.accept().unwrap();
    server.set_nodelay(true).unwrap();
    server.write_all(&SETTINGS).unwrap();
    client.run_until(|client| client.engine.is_up(peer));

    let body = Body::Borrowed(b"x");
    let sent = client
        .engine
        .request(peer, "a/b", body, Some(PAUSE), &[], 7);
    sent.unwrap();
    client.engine.flush();
    client.events.clear();
    client.receive_after_pause(&server, &RESET);
    client.run_until(|client| !client.events.is_empty());

    let events = &client.events;
    assert!(matches!(events[..], [Event::Expired { .. }]), "{events:?}");
}

#[test]
fn a_request_loses_none_of_its_timeout_to_a_pause_before_its_arrival() {
    const TIMEOUT_MS: u64 = 30_000;
    let mut server = PausedSide::new();
    let address = server.engine.listen(server.node, "127.0.0.1:0").unwrap();
    let mut client = raw::connect(&address);
    client.set_nodelay(true).unwrap();
    let mut codec = raw::dialer();
    raw::send(&mut client, &raw::drain(&mut codec));
    server.run_until(|server| server.has_peer);
    let subject = codec.subject("echo").unwrap();
    let deadline = Some(Time::ZERO.after_millis(TIMEOUT_MS));
    let sent = codec.request(Time::ZERO, subject, Body::Borrowed(b"x"), deadline, &[], 0);
    sent.unwrap();

    let earliest_arrival = server.engine.clock().after_nanos(PAUSE.as_nanos() as u64);
    server.receive_after_pause(&client, &raw::drain(&mut codec));
    server.run_until(|server| server.request_deadline().is_some());

    let deadline = server.request_deadline().unwrap();
    assert!(deadline >= earliest_arrival.after_millis(TIMEOUT_MS));
}
