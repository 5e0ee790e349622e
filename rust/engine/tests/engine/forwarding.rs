//! Answers that reached somebody else, and calls and messages that were lost or never ended.

use crate::pair::{Seen, Side, answers, ask, connected, drive};
use ztransport_engine::{ConnectionKey, DialOptions, Forward, PeerEvent, PeerKey, Refusal};
use ztransport_proto::Limits;
use ztransport_proto::Time;
use ztransport_proto::event::{Body, Event};
use ztransport_proto::fault::Retry;

/// A request as it arrived.
struct Asked {
    peer: PeerKey,
    from: ConnectionKey,
    id: u64,
    deadline: Option<Time>,
}

/// Takes the requests out of what a side has seen.
fn take_requests(side: &mut Side) -> Vec<Asked> {
    let (mut asked, mut rest) = (Vec::new(), Vec::new());
    for seen in std::mem::take(&mut side.seen) {
        match seen {
            Seen::Event(from, Event::Request { id, deadline, .. }, _) => {
                asked.push(Asked {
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
    asked
}

/// Drives the sides until one of them has been asked.
fn request(sides: &mut [Side], at: usize) -> Asked {
    let mut asked = Vec::new();
    drive(sides, |sides| {
        asked = take_requests(&mut sides[at]);
        !asked.is_empty()
    });
    assert_eq!(asked.len(), 1);
    asked.remove(0)
}

fn pass_on(side: &mut Side, asked: &Asked, to: PeerKey) {
    pass_on_as(side, asked, to, "echo");
}

fn pass_on_as(side: &mut Side, asked: &Asked, to: PeerKey, subject: &str) {
    let forward = Forward {
        from: asked.from,
        to,
        subject,
        body: Body::Borrowed(b"x"),
        metadata: &[],
    };
    let forwarded = side.engine.forward(forward, asked.id, asked.deadline);
    forwarded.unwrap();
}

fn reply(side: &mut Side, asked: &Asked, body: &'static [u8]) -> Result<(), Refusal> {
    side.engine
        .reply(asked.from, asked.id, Body::Borrowed(body))
}

/// What a call was answered with.
fn answer(side: &Side, token: u64) -> Option<Vec<u8>> {
    side.seen.iter().find_map(|seen| match seen {
        Seen::Event(_, Event::Reply { token: of, .. }, bytes) if *of == token => {
            Some(bytes.clone())
        }
        _ => None,
    })
}

fn is_cancelled(side: &Side) -> bool {
    let cancelled = |seen: &Seen| matches!(seen, Seen::Event(_, Event::Cancelled { .. }, _));
    side.seen.iter().any(cancelled)
}

fn is_down(side: &Side) -> bool {
    let down = |notice: &&PeerEvent| matches!(notice, PeerEvent::Down { .. });
    side.notices().iter().any(down)
}

/// A broker, a gateway that has dialled it, and a client that has dialled the gateway.
fn chain() -> ([Side; 3], PeerKey, PeerKey) {
    let (broker, gateway) = (Side::new("broker", None), Side::new("gateway", None));
    let ([broker, gateway], upstream) = connected(broker, gateway, "127.0.0.1:0");
    let client = Side::new("client", None);
    let ([gateway, client], peer) = connected(gateway, client, "127.0.0.1:0");
    ([broker, gateway, client], upstream, peer)
}

/// The broker is deployed anew while a call waits, its caller gives up, and the next one asks.
#[test]
fn the_answer_to_a_call_that_had_moved_reached_the_next_caller() {
    let (mut sides, upstream, peer) = chain();
    let address = sides[1].engine.peer_info(upstream).unwrap().address;
    ask(&mut sides[1], upstream, 0);
    let kept = request(&mut sides, 0);
    let node = sides[0].node;
    sides[0].engine.drain_node(node);
    let leaves = |seen: &Seen| matches!(seen, Seen::Event(_, Event::GoAway { .. }, _));
    drive(&mut sides, |sides| sides[1].seen.iter().any(leaves));
    let body = Body::Borrowed(b"x");
    let engine = &mut sides[2].engine;
    let given_up = engine.request(peer, "echo", body.clone(), None, &[], 1);
    let asked = request(&mut sides, 1);
    pass_on(&mut sides[1], &asked, upstream);
    let mut late = Side::new("late", None);
    late.engine.listen(late.node, &address).unwrap();
    let [old, gateway, client] = sides;
    let mut sides = [old, gateway, client, late];
    let first = request(&mut sides, 3);
    assert!(sides[2].engine.cancel(given_up.unwrap()));
    drive(&mut sides, |sides| is_cancelled(&sides[3]));
    ask(&mut sides[2], peer, 2);
    let asked = request(&mut sides, 1);
    pass_on(&mut sides[1], &asked, upstream);
    let second = request(&mut sides, 3);
    reply(&mut sides[3], &first, b"first").unwrap();
    reply(&mut sides[3], &second, b"second").unwrap();
    drive(&mut sides, |sides| answer(&sides[2], 2).is_some());
    assert_eq!(answer(&sides[2], 2).unwrap(), b"second");
    reply(&mut sides[0], &kept, b"done").unwrap();
    drive(&mut sides, |sides| answers(&sides[1]) == [0]);
}

#[test]
fn calls_of_a_client_that_was_gone_ran_on_behind_a_gateway() {
    let (mut sides, upstream, peer) = chain();
    ask(&mut sides[2], peer, 1);
    let asked = request(&mut sides, 1);
    pass_on(&mut sides[1], &asked, upstream);
    request(&mut sides, 0);
    let [broker, gateway, client] = sides;
    drop(client);
    let mut sides = [broker, gateway];
    drive(&mut sides, |sides| is_cancelled(&sides[0]));
}

/// Each of the polls is on a subject of its own. Those that are cancelled keep their places until they are
/// answered, which nobody hears of.
#[test]
fn long_polls_of_one_client_stopped_the_others_behind_a_gateway() {
    const POLLS: usize = 300;
    let few = Limits {
        request_window_count: 64,
        ..Limits::default()
    };
    let links = ztransport_engine::ConnectionLimits::default();
    let broker = Side::with("broker", None, few, links);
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
    let (mut sides, mut passed, mut taken) = ([broker, gateway, greedy, other], 0, Vec::new());
    drive(&mut sides, |sides| {
        for asked in take_requests(&mut sides[1]) {
            pass_on_as(&mut sides[1], &asked, upstream, &format!("poll.{passed}"));
            passed += 1;
        }
        passed == POLLS
    });
    // A one-way message arrives behind all polls that the gateway has passed on.
    let sent = (sides[1].engine).send(upstream, "passed", Body::Borrowed(b""), &[]);
    sent.unwrap();
    drive(&mut sides, |sides| {
        let is_send = |seen: &Seen| matches!(seen, Seen::Event(_, Event::Send { .. }, _));
        taken.extend(take_requests(&mut sides[0]));
        sides[0].seen.iter().any(is_send)
    });
    assert_eq!(taken.len(), 128);
    for (token, subject) in [(1, "poll.299"), (2, "echo")] {
        ask(&mut sides[3], peer, token);
        let asked = request(&mut sides, 1);
        pass_on_as(&mut sides[1], &asked, upstream, subject);
        let asked = request(&mut sides, 0);
        reply(&mut sides[0], &asked, b"quick").unwrap();
        drive(&mut sides, |sides| answer(&sides[3], token).is_some());
    }
    for poll in &polls[..128] {
        assert!(sides[2].engine.cancel(*poll));
    }
    drive(&mut sides, |sides| is_cancelled(&sides[0]));
    for asked in taken.drain(..) {
        reply(&mut sides[0], &asked, b"late").unwrap();
    }
    drive(&mut sides, |sides| {
        taken.extend(take_requests(&mut sides[0]));
        taken.len() == 128
    });
}

/// In plaintext a killed process ends its bytes like one that still reads.
#[test]
fn a_killed_client_was_taken_for_one_that_still_reads() {
    let ([server, mut client], peer) = connected(
        Side::new("server", None),
        Side::new("client", None),
        "127.0.0.1:0",
    );
    ask(&mut client, peer, 1);
    let mut sides = [server, client];
    request(&mut sides, 0);
    let [server, client] = sides;
    drop(client);
    drive(&mut [server], |sides| is_down(&sides[0]));
}

/// A worker leaves while it waits for an answer of its own, and a call waits for the worker.
#[test]
fn a_connection_that_got_output_during_a_flush_was_never_written_to() {
    let (gateway, worker) = (Side::new("gateway", None), Side::new("worker", None));
    let ([gateway, worker], up) = connected(gateway, worker, "127.0.0.1:0");
    let client = Side::new("client", None);
    let ([gateway, client], peer) = connected(gateway, client, "127.0.0.1:0");
    let mut sides = [gateway, worker, client];
    ask(&mut sides[1], up, 1);
    let registered = request(&mut sides, 0);
    ask(&mut sides[0], registered.peer, 9);
    drive(&mut sides, |sides| {
        sides[1].seen = sides[1].echo();
        answers(&sides[0]) == [9]
    });
    let node = sides[1].node;
    sides[1].engine.drain_node(node);
    let leaves = |seen: &Seen| matches!(seen, Seen::Event(_, Event::GoAway { .. }, _));
    drive(&mut sides, |sides| sides[0].seen.iter().any(leaves));
    ask(&mut sides[2], peer, 2);
    let asked = request(&mut sides, 0);
    pass_on(&mut sides[0], &asked, registered.peer);
    reply(&mut sides[0], &registered, b"go").unwrap();
    let failed = |seen: &Seen| matches!(seen, Seen::Event(_, Event::Fault { token: 2, .. }, _));
    drive(&mut sides, |sides| sides[2].seen.iter().any(failed));
    ask(&mut sides[2], peer, 3);
    drive(&mut sides, |sides| {
        sides[0].seen = sides[0].echo();
        answers(&sides[2]) == [3]
    });
}

/// Ids begin anew on every connection, and a dialled peer keeps its key.
#[test]
fn an_answer_for_a_connection_that_was_lost_reached_the_next_one() {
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
                Seen::PeerEvent(peer, PeerEvent::Accepted) => Some(*peer),
                _ => None,
            });
            accepted.is_some()
        });
        ask(&mut sides[0], accepted.unwrap(), 7);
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
    drive(&mut sides, |sides| answer(&sides[0], 7).is_some());
    assert_eq!(answer(&sides[0], 7).unwrap(), b"new");
}

/// On a subject that is new, and with more of them under way than one read takes.
#[test]
fn the_last_messages_of_a_node_that_left_were_lost() {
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
        let drained = |notice: &&PeerEvent| matches!(notice, PeerEvent::Drained);
        drive(&mut sides, |sides| sides[1].notices().iter().any(drained));
        let sends = |seen: &&Seen| matches!(seen, Seen::Event(_, Event::Send { .. }, _));
        assert_eq!(sides[0].seen.iter().filter(sends).count(), count);
        let statistics = sides[1].engine.node_statistics(node).unwrap();
        assert_eq!(statistics.protocol.unconfirmed, 0);
    }
}

/// The receiver leaves or closes the peer before it would have told of the credit.
#[test]
fn messages_that_had_been_consumed_counted_as_lost() {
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
                if let Seen::Event(from, Event::Send { subject, .. }, bytes) = seen {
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

/// A gateway sends on what has come on the subject `news`.
fn pass_on_messages(gateway: &mut Side, onward: PeerKey, metadata: &[u8]) {
    for seen in std::mem::take(&mut gateway.seen) {
        if let Seen::Event(from, Event::Send { subject, .. }, bytes) = seen {
            let forward = Forward {
                from,
                to: onward,
                subject: "news",
                body: Body::Owned(bytes.into()),
                metadata,
            };
            gateway.engine.forward_send(forward, subject).unwrap();
        }
    }
}

/// A reader consumes the messages that have come, each with this metadata; returns how many.
fn consume(reader: &mut Side, metadata: &[u8]) -> u32 {
    let mut count = 0;
    for seen in std::mem::take(&mut reader.seen) {
        if let Seen::Event(from, Event::Send { subject, .. }, bytes) = seen {
            count += 1;
            let size = (bytes.len() + metadata.len()) as u64;
            reader.engine.release(from, subject, 1, size);
        }
    }
    count
}

/// The next hop has room for a few messages only: the others wait, and hold their sender back.
#[test]
fn messages_that_were_passed_on_were_dropped_for_want_of_room() {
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
        let sent = (client.engine).send(peer, "news", Body::Borrowed(b"event"), &metadata);
        sent.unwrap();
    }
    let mut sides = [reader, gateway, client];
    let mut got = 0;
    drive(&mut sides, |sides| {
        pass_on_messages(&mut sides[1], onward, &metadata);
        got += consume(&mut sides[0], &metadata);
        got == COUNT
    });
    let node = sides[2].node;
    sides[2].engine.drain_node(node);
    drive(&mut sides, |sides| is_down(&sides[1]));
    let sent = sides[2].engine.node_statistics(node).unwrap();
    assert_eq!(sent.protocol.unconfirmed, 0);
}

/// A connection is replaced while the next hop takes nothing: messages of the same subject wait for
/// those that are on their way, and no others do.
#[test]
fn later_messages_overtook_those_that_waited_at_a_gateway() {
    let links = ztransport_engine::ConnectionLimits {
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
    let client = Side::with("client", None, Limits::default(), links);
    let ([gateway, mut client], peer) = connected(gateway, client, "127.0.0.1:0");
    for _ in 0..300 {
        let sent = (client.engine).send(peer, "news", Body::Borrowed(b"x"), &[]);
        sent.unwrap();
    }
    let mut sides = [reader, gateway, client];
    let send =
        |side: &mut Side, subject| (side.engine).send(peer, subject, Body::Borrowed(b"y"), &[]);
    drive(&mut sides, |sides| {
        pass_on_messages(&mut sides[1], onward, &[]);
        let is_up = |notice: &&PeerEvent| matches!(notice, PeerEvent::Up);
        sides[2].notices().iter().any(is_up)
    });
    assert_eq!(send(&mut sides[2], "news"), Err(Refusal::WouldBlock));
    assert_eq!(send(&mut sides[2], "other"), Ok(()));
    sides[2].seen.clear();
    drive(&mut sides, |sides| {
        pass_on_messages(&mut sides[1], onward, &[]);
        consume(&mut sides[0], &[]);
        let has_room = |notice: &&PeerEvent| matches!(notice, PeerEvent::Room);
        sides[2].notices().iter().any(has_room) && send(&mut sides[2], "news").is_ok()
    });
}

/// What is queued on a connection that closes in order still leaves, and the peer works on it.
#[test]
fn a_call_that_still_left_with_a_closed_peer_was_called_not_started() {
    let server = Side::new("server", None);
    let (mut sides, peer) = connected(server, Side::new("client", None), "127.0.0.1:0");
    for token in 1..=3 {
        ask(&mut sides[1], peer, token);
    }
    sides[1].engine.close_peer(peer);
    let mut seen = 0;
    drive(&mut sides, |sides| {
        seen += take_requests(&mut sides[0]).len();
        seen == 3
    });
    let retries = sides[1]
        .notices()
        .into_iter()
        .filter_map(|notice| match notice {
            PeerEvent::Failed { retry, .. } => Some(*retry),
            _ => None,
        });
    assert_eq!(retries.collect::<Vec<_>>(), [Retry::Unknown; 3]);
}

/// A message waits for a receiver that was never there, and is closed.
#[test]
fn a_message_that_cannot_be_passed_on_is_held_then_told() {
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
            Seen::Event(from, Event::Send { subject, .. }, _) => Some((*from, *subject)),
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
    let lost = |notice: &&PeerEvent| matches!(notice, PeerEvent::Undelivered { count: 1, .. });
    drive(&mut sides, |sides| sides[1].notices().iter().any(lost));
}
