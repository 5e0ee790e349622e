//! Replies reach the right caller, and no call or message is lost, across gateways, drains and
//! reconnects.

use crate::pair::{Observed, Side, connected, drive, replied_tokens, send_request};
use ztransport_engine::{ConnectionKey, DialOptions, Forward, PeerEvent, PeerKey, Refusal};
use ztransport_proto::Limits;
use ztransport_proto::Time;
use ztransport_proto::event::{Body, Event};
use ztransport_proto::fault::Retry;

/// A received request, with the data needed to reply to it or forward it.
struct Received {
    peer: PeerKey,
    from: ConnectionKey,
    id: u64,
    deadline: Option<Time>,
}

/// Removes and returns the requests among a side's observed events.
fn take_requests(side: &mut Side) -> Vec<Received> {
    let (mut received, mut rest) = (Vec::new(), Vec::new());
    for seen in std::mem::take(&mut side.seen) {
        match seen {
            Observed::Event(from, Event::Request { id, deadline, .. }, _) => {
                received.push(Received {
                    peer: side.last,
                    from,
                    id,
                    deadline,
                });
            }
            other => rest.push(other),
        }
    }
    side.seen = rest;
    received
}

/// Runs the engines until `sides[at]` has received a request, and returns the request.
fn request(sides: &mut [Side], at: usize) -> Received {
    let mut received = Vec::new();
    drive(sides, |sides| {
        received = take_requests(&mut sides[at]);
        !received.is_empty()
    });
    assert_eq!(received.len(), 1);
    received.remove(0)
}

fn forward_request(side: &mut Side, received: &Received, to: PeerKey) {
    forward_request_as(side, received, to, "echo");
}

fn forward_request_as(side: &mut Side, received: &Received, to: PeerKey, subject: &str) {
    let forward = Forward {
        from: received.from,
        to,
        subject,
        body: Body::Borrowed(b"x"),
        metadata: &[],
    };
    let forwarded = side.engine.forward(forward, received.id, received.deadline);
    forwarded.unwrap();
}

fn reply(side: &mut Side, received: &Received, body: &'static [u8]) -> Result<(), Refusal> {
    side.engine
        .reply(received.from, received.id, Body::Borrowed(body))
}

/// Returns the payload of the reply for `token`, if it has arrived.
fn reply_body(side: &Side, token: u64) -> Option<Vec<u8>> {
    side.seen.iter().find_map(|seen| match seen {
        Observed::Event(_, Event::Reply { token: of, .. }, bytes) if *of == token => {
            Some(bytes.clone())
        }
        _ => None,
    })
}

fn is_cancelled(side: &Side) -> bool {
    let cancelled =
        |seen: &Observed| matches!(seen, Observed::Event(_, Event::Cancelled { .. }, _));
    side.seen.iter().any(cancelled)
}

fn is_down(side: &Side) -> bool {
    let down = |event: &&PeerEvent| matches!(event, PeerEvent::Down { .. });
    side.peer_events().iter().any(down)
}

/// A broker, a gateway that has dialled it, and a client that has dialled the gateway.
fn chain() -> ([Side; 3], PeerKey, PeerKey) {
    let (broker, gateway) = (Side::new("broker", None), Side::new("gateway", None));
    let ([broker, gateway], upstream) = connected(broker, gateway, "127.0.0.1:0");
    let client = Side::new("client", None);
    let ([gateway, client], peer) = connected(gateway, client, "127.0.0.1:0");
    ([broker, gateway, client], upstream, peer)
}

/// The broker restarts while a forwarded call is queued. The call moves to the new broker and is
/// cancelled, and then a second call follows.
#[test]
fn a_late_reply_to_a_cancelled_forwarded_call_does_not_reach_the_next_caller() {
    let (mut sides, upstream, peer) = chain();
    let address = sides[1].engine.peer_info(upstream).unwrap().address;
    send_request(&mut sides[1], upstream, 0);
    let kept = request(&mut sides, 0);
    let node = sides[0].node;
    sides[0].engine.drain_node(node);
    let leaves = |seen: &Observed| matches!(seen, Observed::Event(_, Event::GoAway { .. }, _));
    drive(&mut sides, |sides| sides[1].seen.iter().any(leaves));
    let body = Body::Borrowed(b"x");
    let engine = &mut sides[2].engine;
    let given_up = engine.request(peer, "echo", body.clone(), None, &[], 1);
    let received = request(&mut sides, 1);
    forward_request(&mut sides[1], &received, upstream);
    let mut late = Side::new("late", None);
    late.engine.listen(late.node, &address).unwrap();
    let [old, gateway, client] = sides;
    let mut sides = [old, gateway, client, late];
    let first = request(&mut sides, 3);
    assert!(sides[2].engine.cancel(given_up.unwrap()));
    drive(&mut sides, |sides| is_cancelled(&sides[3]));
    send_request(&mut sides[2], peer, 2);
    let received = request(&mut sides, 1);
    forward_request(&mut sides[1], &received, upstream);
    let second = request(&mut sides, 3);
    reply(&mut sides[3], &first, b"first").unwrap();
    reply(&mut sides[3], &second, b"second").unwrap();
    drive(&mut sides, |sides| reply_body(&sides[2], 2).is_some());
    assert_eq!(reply_body(&sides[2], 2).unwrap(), b"second");
    reply(&mut sides[0], &kept, b"done").unwrap();
    drive(&mut sides, |sides| replied_tokens(&sides[1]) == [0]);
}

#[test]
fn forwarded_calls_are_cancelled_when_their_client_disconnects() {
    let (mut sides, upstream, peer) = chain();
    send_request(&mut sides[2], peer, 1);
    let received = request(&mut sides, 1);
    forward_request(&mut sides[1], &received, upstream);
    request(&mut sides, 0);
    let [broker, gateway, client] = sides;
    drop(client);
    let mut sides = [broker, gateway];
    drive(&mut sides, |sides| is_cancelled(&sides[0]));
}

/// The gateway forwards each long poll (a request that the broker leaves unanswered) on a subject
/// of its own. A cancelled poll keeps its slot in the broker's request window until the broker
/// replies. That reply produces no event at the gateway, yet must let the queued polls through.
#[test]
fn one_clients_long_polls_do_not_block_other_clients_of_a_gateway() {
    const POLLS: usize = 300;
    let few = Limits {
        request_window_count: 64,
        ..Limits::default()
    };
    let connection_limits = ztransport_engine::ConnectionLimits::default();
    let broker = Side::with("broker", None, few, connection_limits);
    let ([broker, gateway], upstream) =
        connected(broker, Side::new("gateway", None), "127.0.0.1:0");
    let ([gateway, mut greedy], to_greedy) =
        connected(gateway, Side::new("greedy", None), "127.0.0.1:0");
    let ([gateway, other], peer) = connected(gateway, Side::new("other", None), "127.0.0.1:0");
    let body = Body::Borrowed(b"poll");
    let mut poll =
        |token| (greedy.engine).request(to_greedy, "poll", body.clone(), None, &[], token);
    let polls: Vec<_> = (0..POLLS as u64)
        .map(|token| poll(token).unwrap())
        .collect();
    let (mut sides, mut forwarded, mut taken) = ([broker, gateway, greedy, other], 0, Vec::new());
    drive(&mut sides, |sides| {
        for received in take_requests(&mut sides[1]) {
            forward_request_as(
                &mut sides[1],
                &received,
                upstream,
                &format!("poll.{forwarded}"),
            );
            forwarded += 1;
        }
        forwarded == POLLS
    });
    // Send a one-way message as a marker. Once it reaches the broker, so have all the long polls
    // that the gateway had credit to send.
    let sent = (sides[1].engine).send(upstream, "marker", Body::Borrowed(b""), &[]);
    sent.unwrap();
    drive(&mut sides, |sides| {
        let is_send = |seen: &Observed| matches!(seen, Observed::Event(_, Event::Send { .. }, _));
        taken.extend(take_requests(&mut sides[0]));
        sides[0].seen.iter().any(is_send)
    });
    assert_eq!(taken.len(), 128);
    for (token, subject) in [(1, "poll.299"), (2, "echo")] {
        send_request(&mut sides[3], peer, token);
        let received = request(&mut sides, 1);
        forward_request_as(&mut sides[1], &received, upstream, subject);
        let received = request(&mut sides, 0);
        reply(&mut sides[0], &received, b"quick").unwrap();
        drive(&mut sides, |sides| reply_body(&sides[3], token).is_some());
    }
    for poll in &polls[..128] {
        assert!(sides[2].engine.cancel(*poll));
    }
    drive(&mut sides, |sides| is_cancelled(&sides[0]));
    for received in taken.drain(..) {
        reply(&mut sides[0], &received, b"late").unwrap();
    }
    drive(&mut sides, |sides| {
        taken.extend(take_requests(&mut sides[0]));
        taken.len() == 128
    });
}

/// In plaintext, the FIN of a killed process looks like a half-close by a client that still reads.
#[test]
fn a_killed_plaintext_client_is_reported_down_despite_a_running_request() {
    let ([server, mut client], peer) = connected(
        Side::new("server", None),
        Side::new("client", None),
        "127.0.0.1:0",
    );
    send_request(&mut client, peer, 1);
    let mut sides = [server, client];
    request(&mut sides, 0);
    let [server, client] = sides;
    drop(client);
    drive(&mut [server], |sides| is_down(&sides[0]));
}

/// The worker's own request keeps its connection open, and no other connection will follow.
#[test]
fn an_inbound_peer_that_is_shutting_down_refuses_calls_instead_of_queueing_them() {
    let (gateway, worker) = (Side::new("gateway", None), Side::new("worker", None));
    let (mut sides, up) = connected(gateway, worker, "127.0.0.1:0");
    send_request(&mut sides[1], up, 1);
    let registered = request(&mut sides, 0);
    let node = sides[1].node;
    sides[1].engine.drain_node(node);
    let is_going = |event: &&PeerEvent| matches!(event, PeerEvent::GoingAway);
    drive(&mut sides, |sides| {
        sides[0].peer_events().iter().any(is_going)
    });
    let body = Body::Borrowed(b"");
    let refused = (sides[0].engine).request(registered.peer, "echo", body, None, &[], 2);
    assert_eq!(refused, Err(Refusal::Draining));
    reply(&mut sides[0], &registered, b"go").unwrap();
    drive(&mut sides, |sides| replied_tokens(&sides[1]) == [1]);
}

/// Request ids restart on every connection, while a dialled peer keeps its key. A late reply must
/// therefore not be matched to a new request that has the same id.
#[test]
fn a_reply_to_a_request_from_a_lost_connection_is_not_sent_on_the_next_connection() {
    let (mut sides, peer) = connected(
        Side::new("server", None),
        Side::new("client", None),
        "127.0.0.1:0",
    );
    let address = sides[1].engine.peer_info(peer).unwrap().address;
    let asked_by_server = |sides: &mut [Side]| {
        let mut accepted = None;
        drive(sides, |sides| {
            accepted = sides[0].seen.iter().find_map(|seen| match seen {
                Observed::PeerEvent(peer, PeerEvent::Accepted) => Some(*peer),
                _ => None,
            });
            accepted.is_some()
        });
        send_request(&mut sides[0], accepted.unwrap(), 7);
        request(sides, 1)
    };
    let [server, client] = sides;
    drop(server);
    let restarted = |address: &str| {
        let mut side = Side::new("server", None);
        side.engine.listen(side.node, address).unwrap();
        side
    };
    sides = [restarted(&address), client];
    let old = asked_by_server(&mut sides);
    let [server, client] = sides;
    drop(server);
    sides = [restarted(&address), client];
    let new = asked_by_server(&mut sides);
    assert_eq!(old.id, new.id);
    assert_eq!(reply(&mut sides[1], &old, b"old"), Err(Refusal::Unknown));
    reply(&mut sides[1], &new, b"new").unwrap();
    drive(&mut sides, |sides| reply_body(&sides[0], 7).is_some());
    assert_eq!(reply_body(&sides[0], 7).unwrap(), b"new");
}

/// With one message, its subject has not been announced to the peer yet when the drain starts. With
/// 4,000, more messages are in flight than one read returns.
#[test]
fn a_draining_node_delivers_its_queued_one_way_messages_before_it_closes() {
    for count in [1, 4_000] {
        let (mut sides, peer) = connected(
            Side::new("server", None),
            Side::new("client", None),
            "127.0.0.1:0",
        );
        for _ in 0..count {
            let body = Body::Borrowed(b"event");
            let sent = sides[1].engine.send(peer, "events", body, &[]);
            sent.unwrap();
        }
        let node = sides[1].node;
        sides[1].engine.drain_node(node);
        let drained = |event: &&PeerEvent| matches!(event, PeerEvent::Drained);
        drive(&mut sides, |sides| {
            sides[1].peer_events().iter().any(drained)
        });
        let sends = |seen: &&Observed| matches!(seen, Observed::Event(_, Event::Send { .. }, _));
        assert_eq!(sides[0].seen.iter().filter(sends).count(), count);
        let statistics = sides[1].engine.node_statistics(node).unwrap();
        assert_eq!(statistics.protocol.unconfirmed, 0);
    }
}

/// The receiver shuts down or closes the connection before it would normally have sent the credit
/// that confirms a one-way message. The sender must still get the confirmation.
#[test]
fn consumed_messages_are_confirmed_before_the_receiver_closes() {
    for is_closed in [false, true] {
        let (mut sides, peer) = connected(
            Side::new("server", None),
            Side::new("client", None),
            "127.0.0.1:0",
        );
        let body = Body::Borrowed(b"event");
        sides[1].engine.send(peer, "events", body, &[]).unwrap();
        let mut sender = None;
        drive(&mut sides, |sides| {
            for seen in std::mem::take(&mut sides[0].seen) {
                if let Observed::Event(from, Event::Send { subject, .. }, bytes) = seen {
                    let size = bytes.len() as u64;
                    sides[0].engine.release(from, subject, 1, size);
                    sender = Some(sides[0].last);
                }
            }
            sender.is_some()
        });
        let node = sides[0].node;
        match is_closed {
            true => sides[0].engine.close_peer(sender.unwrap()),
            false => sides[0].engine.drain_node(node),
        }
        drive(&mut sides, |sides| is_down(&sides[1]));
        let statistics = sides[1].engine.node_statistics(sides[1].node).unwrap();
        assert_eq!(statistics.protocol.unconfirmed, 0, "closed: {is_closed}");
    }
}

/// Forwards all one-way messages that the gateway has received to `onward`.
fn forward_messages(gateway: &mut Side, onward: PeerKey, metadata: &[u8]) {
    for seen in std::mem::take(&mut gateway.seen) {
        if let Observed::Event(from, Event::Send { subject, .. }, bytes) = seen {
            let forward = Forward {
                from,
                to: onward,
                subject: "events",
                body: Body::Owned(bytes.into()),
                metadata,
            };
            gateway.engine.forward_send(forward, subject).unwrap();
        }
    }
}

/// Consumes the received messages, each of which carries `metadata`, and returns their number.
fn consume(reader: &mut Side, metadata: &[u8]) -> u32 {
    let mut count = 0;
    for seen in std::mem::take(&mut reader.seen) {
        if let Observed::Event(from, Event::Send { subject, .. }, bytes) = seen {
            count += 1;
            let size = (bytes.len() + metadata.len()) as u64;
            reader.engine.release(from, subject, 1, size);
        }
    }
    count
}

/// The next hop has credit for only a few messages. The others are queued, and back-pressure
/// reaches their sender.
#[test]
fn forwarded_messages_wait_for_credit_and_all_arrive() {
    let few = Limits {
        subject_window_count: 256,
        ..Limits::default()
    };
    let reader = Side::with(
        "reader",
        None,
        few,
        ztransport_engine::ConnectionLimits::default(),
    );
    let ([reader, gateway], onward) = connected(reader, Side::new("gateway", None), "127.0.0.1:0");
    let ([gateway, mut client], peer) =
        connected(gateway, Side::new("client", None), "127.0.0.1:0");
    const COUNT: u32 = 1_000;
    let mut metadata = Vec::new();
    ztransport_proto::metadata::append(&mut metadata, b"of", b"a sender far away");
    for _ in 0..COUNT {
        let sent = (client.engine).send(peer, "events", Body::Borrowed(b"event"), &metadata);
        sent.unwrap();
    }
    let mut sides = [reader, gateway, client];
    let mut got = 0;
    drive(&mut sides, |sides| {
        forward_messages(&mut sides[1], onward, &metadata);
        got += consume(&mut sides[0], &metadata);
        got == COUNT
    });
    let node = sides[2].node;
    sides[2].engine.drain_node(node);
    drive(&mut sides, |sides| is_down(&sides[1]));
    let sent = sides[2].engine.node_statistics(node).unwrap();
    assert_eq!(sent.protocol.unconfirmed, 0);
}

/// A connection is replaced while the next hop consumes nothing. New messages wait for undelivered
/// ones on the same subject, and other subjects are not blocked.
#[test]
fn messages_on_a_new_connection_do_not_overtake_those_queued_at_a_gateway() {
    let connection_limits = ztransport_engine::ConnectionLimits {
        connection_age_max_ms: 100,
        ..ztransport_engine::ConnectionLimits::default()
    };
    let few = Limits {
        subject_window_count: 256,
        ..Limits::default()
    };
    let reader = Side::with(
        "reader",
        None,
        few,
        ztransport_engine::ConnectionLimits::default(),
    );
    let ([reader, gateway], onward) = connected(reader, Side::new("gateway", None), "127.0.0.1:0");
    let client = Side::with("client", None, Limits::default(), connection_limits);
    let ([gateway, mut client], peer) = connected(gateway, client, "127.0.0.1:0");
    for _ in 0..300 {
        let sent = (client.engine).send(peer, "events", Body::Borrowed(b"x"), &[]);
        sent.unwrap();
    }
    let mut sides = [reader, gateway, client];
    let send =
        |side: &mut Side, subject| (side.engine).send(peer, subject, Body::Borrowed(b"y"), &[]);
    drive(&mut sides, |sides| {
        forward_messages(&mut sides[1], onward, &[]);
        let is_up = |event: &&PeerEvent| matches!(event, PeerEvent::Up);
        sides[2].peer_events().iter().any(is_up)
    });
    assert_eq!(send(&mut sides[2], "events"), Err(Refusal::WouldBlock));
    assert_eq!(send(&mut sides[2], "other"), Ok(()));
    sides[2].seen.clear();
    drive(&mut sides, |sides| {
        forward_messages(&mut sides[1], onward, &[]);
        consume(&mut sides[0], &[]);
        let is_ready = |event: &&PeerEvent| matches!(event, PeerEvent::SendReady);
        sides[2].peer_events().iter().any(is_ready) && send(&mut sides[2], "events").is_ok()
    });
}

/// A connection that closes gracefully still sends its queued requests, so the peer executes them.
#[test]
fn calls_flushed_while_closing_a_peer_are_not_reported_as_retry_safe() {
    let server = Side::new("server", None);
    let (mut sides, peer) = connected(server, Side::new("client", None), "127.0.0.1:0");
    for token in 1..=3 {
        send_request(&mut sides[1], peer, token);
    }
    sides[1].engine.close_peer(peer);
    let mut seen = 0;
    drive(&mut sides, |sides| {
        seen += take_requests(&mut sides[0]).len();
        seen == 3
    });
    let retries = sides[1]
        .peer_events()
        .into_iter()
        .filter_map(|event| match event {
            PeerEvent::Failed { retry, .. } => Some(*retry),
            _ => None,
        });
    assert_eq!(retries.collect::<Vec<_>>(), [Retry::Unknown; 3]);
}

/// A gateway queues the message for a receiver that never completes its handshake, and then closes
/// that receiver's peer.
#[test]
fn a_message_queued_for_forwarding_is_reported_undelivered_when_its_peer_closes() {
    let (mut sides, _, peer) = chain();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let body = Body::Borrowed(b"x");
    let client = &mut sides[2].engine;
    client.send(peer, "log", body.clone(), &[]).unwrap();
    client.flush();
    let mut sent = None;
    drive(&mut sides, |sides| {
        sent = sides[1].seen.iter().find_map(|seen| match seen {
            Observed::Event(from, Event::Send { subject, .. }, _) => Some((*from, *subject)),
            _ => None,
        });
        sent.is_some()
    });
    let (from, number) = sent.unwrap();
    let gateway = &mut sides[1];
    let to = gateway
        .engine
        .connect(gateway.node, &address, &DialOptions::POOLED);
    let to = to.unwrap();
    let forward = Forward {
        from,
        to,
        subject: "log",
        body,
        metadata: &[],
    };
    gateway.engine.forward_send(forward, number).unwrap();
    assert_eq!(gateway.engine.held_bytes(from), 1);
    gateway.engine.close_peer(to);
    assert_eq!(gateway.engine.held_bytes(from), 0);
    let lost = |event: &&PeerEvent| matches!(event, PeerEvent::Undelivered { count: 1, .. });
    drive(&mut sides, |sides| sides[1].peer_events().iter().any(lost));
}
