//! A peer whose connection ends while the next one is being dialled.

use std::net::SocketAddr;
use std::time::Duration;

use crate::pair::{Observed, Side, drive, replied_tokens, send_request};
use ztransport_engine::{ConnectionLimits, DialOptions, FailureKind, PeerEvent, PeerKey};
use ztransport_proto::Limits;
use ztransport_proto::event::{Body, Event};

/// A draining server with one request still to reply to, the client that sent it, and the client's
/// key for the server.
struct DrainingServer {
    sides: [Side; 2],
    peer: PeerKey,
    address: String,
}

impl DrainingServer {
    fn new(address: &str) -> DrainingServer {
        let connection_limits = ConnectionLimits {
            redial_base_ms: 1,
            redial_cap_ms: 1,
            ..ConnectionLimits::default()
        };
        let client = Side::with("client", None, Limits::default(), connection_limits);
        let (mut sides, peer) = crate::pair::connected(Side::new("server", None), client, address);
        let address = sides[1].engine.peer_info(peer).unwrap().address;
        send_request(&mut sides[1], peer, 0);
        drive(&mut sides, |sides| has_request(&sides[0]));
        let node = sides[0].node;
        sides[0].engine.drain_node(node);
        DrainingServer {
            sides,
            peer,
            address,
        }
    }

    /// Replies to the pending request, and waits until the client sees the server disconnect.
    fn reply_and_close(&mut self) {
        self.sides[0].echo();
        drive(&mut self.sides, |sides| {
            let down = |n: &&PeerEvent| matches!(n, PeerEvent::Down { gone: None, .. });
            sides[1].peer_events().iter().any(down)
        });
        assert_eq!(replied_tokens(&self.sides[1]), [0]);
    }

    /// Waits until the call with this token has exceeded its deadline, and returns the error's
    /// text.
    fn failure(&mut self, token: u64) -> String {
        let mut text = None;
        drive(&mut self.sides, |sides| {
            text = sides[1].peer_events().iter().find_map(|event| match event {
                PeerEvent::Failed {
                    token: of, error, ..
                } if *of == token => Some((error.kind().clone(), error.to_string())),
                _ => None,
            });
            text.is_some()
        });
        let (kind, text) = text.unwrap();
        assert_eq!(kind, FailureKind::DeadlineExceeded);
        text
    }
}

/// Sends a request whose deadline passes while it is still queued.
fn send_short_request(side: &mut Side, peer: PeerKey, token: u64) {
    let (body, brief) = (Body::Borrowed(b"x"), Some(Duration::from_millis(1)));
    let request = side.engine.request(peer, "echo", body, brief, &[], token);
    request.unwrap();
}

fn has_request(side: &Side) -> bool {
    let request = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Request { .. }, _));
    side.seen.iter().any(request)
}

fn redials(side: &Side, peer: PeerKey) -> u64 {
    side.engine.peer_statistics(peer).unwrap().redials
}

fn dialled(side: &Side) -> u64 {
    side.engine.node_statistics(side.node).unwrap().dialled
}

/// Returns a new server that listens at the address of one that has stopped.
fn restarted(address: &str) -> Side {
    let mut side = Side::new("server", None);
    side.engine.listen(side.node, address).unwrap();
    side
}

fn has_reply(sides: &mut [Side], token: u64) -> bool {
    sides[0].echo();
    replied_tokens(&sides[1]).contains(&token)
}

/// The server's GOAWAY makes the client dial a replacement connection. When the old connection then
/// ends, that dial continues, and no second one is started.
#[test]
fn a_peer_handle_stays_valid_and_no_call_fails_across_a_graceful_server_restart() {
    let mut draining = DrainingServer::new("127.0.0.1:0");
    let peer = draining.peer;
    let late = restarted(&draining.address);
    drive(&mut draining.sides, |sides| dialled(&sides[1]) == 2);
    draining.reply_and_close();
    let [_, mut client] = draining.sides;
    send_request(&mut client, peer, 1);
    let mut sides = [late, client];
    drive(&mut sides, |sides| has_reply(sides, 1));
    assert_eq!((redials(&sides[1], peer), dialled(&sides[1])), (1, 2));
    assert!(sides[1].engine.is_up(peer));
}

/// The old connection ends while the dial for its replacement is backing off.
#[test]
fn redialling_continues_until_a_restarted_server_is_back() {
    let folder = std::env::temp_dir().join(format!("zt-succession-late-{}", std::process::id()));
    let mut draining = DrainingServer::new(&format!("unix:{}", folder.display()));
    let peer = draining.peer;
    draining.reply_and_close();
    let before = redials(&draining.sides[1], peer);
    drive(&mut draining.sides, |sides| {
        redials(&sides[1], peer) >= before + 2
    });
    let late = restarted(&draining.address);
    let [_, mut client] = draining.sides;
    send_request(&mut client, peer, 1);
    let mut sides = [late, client];
    drive(&mut sides, |sides| has_reply(sides, 1));
}

/// The old connection ends during the name lookup for its replacement, and the result must still be
/// used.
#[test]
fn a_name_lookup_for_the_next_connection_survives_the_end_of_the_old_one() {
    let mut server = Side::new("server", None);
    let address = server.engine.listen(server.node, "127.0.0.1:0").unwrap();
    let port = address.rsplit(':').next().unwrap();
    let mut client = Side::new("client", None);
    let name = format!("localhost:{port}");
    let peer = client
        .engine
        .connect(client.node, &name, &DialOptions::POOLED)
        .unwrap();
    let mut sides = [server, client];
    let resolve = |sides: &mut [Side]| {
        let is_resolve = |seen: &Observed| matches!(seen, Observed::PeerEvent(of, PeerEvent::Resolve { .. }) if *of == peer);
        drive(sides, |sides| sides[1].seen.iter().any(is_resolve));
        sides[1].seen.retain(|seen| !is_resolve(seen));
    };
    let found: SocketAddr = address.parse().unwrap();
    resolve(&mut sides);
    sides[1].engine.resolved(peer, Ok(vec![found]));
    drive(&mut sides, |sides| sides[1].engine.is_up(peer));
    let node = sides[0].node;
    send_request(&mut sides[1], peer, 0);
    drive(&mut sides, |sides| has_request(&sides[0]));
    sides[0].engine.drain_node(node);
    resolve(&mut sides);
    sides[0].echo();
    drive(&mut sides, |sides| !sides[1].engine.is_up(peer));
    let [_, mut client] = sides;
    let late = restarted(&address);
    client.engine.resolved(peer, Ok(vec![found]));
    send_request(&mut client, peer, 1);
    let mut sides = [late, client];
    drive(&mut sides, |sides| has_reply(sides, 1));
}

/// The name's first address belongs to a stalled server: the kernel accepts the connection, but no
/// HELLO follows.
#[test]
fn the_next_address_is_tried_when_a_server_accepts_but_never_responds() {
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut server = Side::new("server", None);
    let healthy = server.engine.listen(server.node, "127.0.0.1:0").unwrap();
    let mut client = Side::new("client", None);
    let peer = client
        .engine
        .connect(client.node, "two.test:1", &DialOptions::POOLED);
    let peer = peer.unwrap();
    let found = vec![frozen.local_addr().unwrap(), healthy.parse().unwrap()];
    client.engine.resolved(peer, Ok(found));
    send_request(&mut client, peer, 1);
    let mut sides = [server, client];
    drive(&mut sides, |sides| has_reply(sides, 1));
}

/// The error of a call that times out in the queue is checked twice: while the connection that sent
/// GOAWAY is still open, and after it has closed.
#[test]
fn a_deadline_error_names_the_last_dial_failure_and_not_the_goaway() {
    let folder =
        std::env::temp_dir().join(format!("zt-succession-deadline-{}", std::process::id()));
    let mut draining = DrainingServer::new(&format!("unix:{}", folder.display()));
    let peer = draining.peer;
    drive(&mut draining.sides, |sides| {
        let leaves = |seen: &Observed| matches!(seen, Observed::Event(_, Event::GoAway { .. }, _));
        // Wait for a second redial, which proves that the first has failed.
        sides[1].seen.iter().any(leaves) && redials(&sides[1], peer) >= 2
    });
    send_short_request(&mut draining.sides[1], peer, 1);
    let text = draining.failure(1);
    assert!(text.contains("cannot be reached"), "{text}");
    draining.reply_and_close();
    let before = redials(&draining.sides[1], peer);
    drive(&mut draining.sides, |sides| {
        redials(&sides[1], peer) >= before + 2
    });
    send_short_request(&mut draining.sides[1], peer, 2);
    let text = draining.failure(2);
    assert!(
        text.contains("cannot be reached") && !text.contains("shutting down"),
        "{text}"
    );
}

/// The client's unanswered call to a second server keeps its graceful shutdown from finishing while
/// the first server disconnects.
#[test]
fn a_draining_node_redials_a_lost_peer_while_its_drain_is_held() {
    let (mut sides, peer) = crate::pair::connected(
        Side::new("server", None),
        Side::new("client", None),
        "127.0.0.1:0",
    );
    let (server, node) = (sides[0].node, sides[1].node);
    sides[1].engine.hold_drain(node, true);
    sides[1].engine.drain_node(node);
    let inbound = sides[0].engine.peers(server)[0];
    sides[0].engine.close_peer(inbound);
    drive(&mut sides, |sides| dialled(&sides[1]) == 2);
    send_request(&mut sides[1], peer, 0);
    drive(&mut sides, |sides| {
        sides[0].echo();
        replied_tokens(&sides[1]) == [0]
    });
    sides[1].engine.hold_drain(node, false);
    let is_drained = |event: &&PeerEvent| matches!(event, PeerEvent::Drained);
    drive(&mut sides, |sides| {
        sides[1].peer_events().iter().any(is_drained)
    });
}

/// The kernel accepts a connection for a stalled process, which never sends HELLO. A call made
/// meanwhile must not be lost when that connection ends.
#[test]
fn a_call_stays_queued_until_the_peer_has_sent_hello() {
    let connection_limits = ConnectionLimits {
        redial_base_ms: 1,
        redial_cap_ms: 1,
        ..ConnectionLimits::default()
    };
    let client = Side::with("client", None, Limits::default(), connection_limits);
    let (sides, peer) = crate::pair::connected(Side::new("server", None), client, "127.0.0.1:0");
    let address = sides[1].engine.peer_info(peer).unwrap().address;
    let [server, client] = sides;
    drop(server);
    let silent = std::net::TcpListener::bind(&address).unwrap();
    let mut sides = [client];
    drive(&mut sides, |sides| dialled(&sides[0]) == 2);
    send_request(&mut sides[0], peer, 1);
    let (connection, _) = silent.accept().unwrap();
    drop((connection, silent));
    drive(&mut sides, |sides| redials(&sides[0], peer) >= 2);
    let [client] = sides;
    let mut sides = [restarted(&address), client];
    drive(&mut sides, |sides| has_reply(sides, 1));
}
