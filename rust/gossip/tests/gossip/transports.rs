//! The choice between UDP and connections, and the timing of gossip rounds.

use crate::support::{self, FakeSender, TestCluster, address, identity, key, node};
use ztransport_gossip::member::{REACH_DATAGRAM, REACH_STREAM};
use ztransport_gossip::wire::{Header, Kind, Message};
use ztransport_gossip::{Drop, Node, Settings, Time, Transmit, Via};

fn sent(node: &mut Node) -> Vec<Transmit> {
    let mut out = Vec::new();
    std::iter::from_fn(|| node.poll_transmit(&mut out)).collect()
}

fn deliver(node: &mut Node, now: Time, via: Via, bytes: &mut [u8]) {
    let result = match via {
        Via::Datagram => node.handle_datagram(now, address(99), bytes),
        Via::Stream => node.handle_streamed(now, address(99), bytes),
    };
    result.expect("a valid datagram");
}

const PING: Message<'_> = Message::Ping { seq: 1, digest: 2 };

#[test]
fn g_17_an_ack_goes_over_udp_or_a_connection_as_its_ping_did() {
    for via in [Via::Stream, Via::Datagram] {
        let mut cluster = TestCluster::joined(2);
        let mut sender = FakeSender::of(&cluster.nodes[1]);
        let mut ping = sender.seal(&cluster.nodes[0], &[PING]);
        deliver(&mut cluster.nodes[0], cluster.now, via, &mut ping);
        let replies = sent(&mut cluster.nodes[0]);
        let to = (address(2), via, sender.sid);
        let found = replies.iter().map(|reply| (reply.to, reply.via, reply.sid));
        assert_eq!(found.collect::<Vec<_>>(), [to], "the acknowledgement");
    }
}

#[test]
fn g_17_replies_to_an_unknown_sender_use_its_transport_and_address() {
    for via in [Via::Stream, Via::Datagram] {
        let mut member = node(1);
        let mut sender = FakeSender::new(77, &key(1));
        let hello = Message::Hello {
            generation: 1,
            name: "a name that is long enough",
        };
        let mut hello_datagram = sender.seal_as(Kind::Hello, 0, &[hello]);
        deliver(&mut member, Time::ZERO, via, &mut hello_datagram);
        let mut ping = sender.seal(&member, &[PING]);
        deliver(&mut member, Time::ZERO, via, &mut ping);
        let replies = sent(&mut member);
        assert!(replies.len() >= 3, "a hello reply, an ack and a want");
        let is_to_source = |reply: &Transmit| reply.via == via && reply.to == address(99);
        assert!(replies.iter().all(is_to_source), "{replies:?}");
    }
}

#[test]
fn g_17_the_ack_of_an_indirect_probe_returns_over_the_transport_of_the_ping_request() {
    let mut cluster = TestCluster::joined(3);
    let (mut requester, mut target) = (
        FakeSender::of(&cluster.nodes[1]),
        FakeSender::of(&cluster.nodes[2]),
    );
    let request = Message::PingReq {
        seq: 9,
        target: target.sid,
    };
    let mut request = requester.seal(&cluster.nodes[0], &[request]);
    deliver(
        &mut cluster.nodes[0],
        cluster.now,
        Via::Stream,
        &mut request,
    );
    let mut out = Vec::new();
    let ping = cluster.nodes[0].poll_transmit(&mut out).unwrap();
    assert_eq!((ping.sid, ping.via), (target.sid, Via::Datagram));
    let header = Header::decode(&out).unwrap();
    let key = target.keyring.sender_key(header.epoch, header.sid);
    let body = target
        .keyring
        .open(key.as_ref(), &header, target.sid, &mut out);
    let seq = u32::from_le_bytes(body.unwrap()[2..6].try_into().unwrap());
    let mut ack = target.seal(&cluster.nodes[0], &[Message::Ack { seq, digest: 0 }]);
    deliver(&mut cluster.nodes[0], cluster.now, Via::Datagram, &mut ack);
    let forwarded = sent(&mut cluster.nodes[0]);
    let is_to_requester = |one: &&Transmit| one.sid == requester.sid && one.via == Via::Stream;
    assert_eq!(
        forwarded.iter().filter(is_to_requester).count(),
        1,
        "{forwarded:?}"
    );
}

#[test]
fn g_56_only_members_that_accept_connections_are_pinged_over_one() {
    for (reach, expected) in [
        (REACH_DATAGRAM, false),
        (REACH_DATAGRAM | REACH_STREAM, true),
    ] {
        let mut other = identity(2, key(1));
        other.reach = reach;
        let other = Node::new(Settings::default(), &other, Time::ZERO).unwrap();
        let mut cluster = TestCluster::of(vec![node(1), other]);
        cluster.nodes[1].join(Time::ZERO, &[address(1)]).unwrap();
        cluster.run(1_000);
        cluster.nodes.pop();
        let mut streamed = 0;
        for _ in 0..300 {
            cluster.now = cluster.now.after_millis(10);
            cluster.nodes[0].handle_timeout(cluster.now);
            let pings = sent(&mut cluster.nodes[0]);
            streamed += pings.iter().filter(|ping| ping.via == Via::Stream).count();
        }
        assert_eq!(streamed > 0, expected);
    }
}

#[test]
fn g_52_a_leave_is_gossiped_every_20_ms_at_first_and_then_every_200_ms() {
    let mut cluster = TestCluster::joined(12);
    cluster.run(10_000);
    let start = cluster.now;
    cluster.nodes[3].leave(start);
    cluster.nodes.swap(0, 3);
    cluster.nodes.truncate(1);
    let mut rounds = Vec::new();
    for milli in 0..1_000 {
        let now = start.after_millis(milli);
        cluster.nodes[0].handle_timeout(now);
        let count = sent(&mut cluster.nodes[0]).len();
        rounds.extend((count >= 3).then_some(milli));
    }
    // The leave is sent in twelve datagrams, three per round. Rounds are 20 ms apart until eight
    // are sent, and then 200 ms.
    assert_eq!(rounds, [0, 20, 40, 240]);
    assert!(cluster.nodes[0].is_departed());
}

#[test]
fn g_21_a_joiner_that_udp_does_not_reach_joins_by_the_copy_of_its_hello_on_a_connection() {
    let (mut seed, mut joiner) = (node(1), node(2));
    joiner.join(Time::ZERO, &[address(1)]).unwrap();
    let hello = support::sent(&mut joiner).remove(0).bytes;
    let mut exchange = |via| {
        deliver(&mut seed, Time::ZERO, via, &mut hello.clone());
        let mut reply = support::sent(&mut seed).remove(0).bytes;
        let handled = match via {
            Via::Datagram => joiner.handle_datagram(Time::ZERO, address(1), &mut reply),
            Via::Stream => joiner.handle_streamed(Time::ZERO, address(1), &mut reply),
        };
        handled.map(|()| sent(&mut joiner)[0].via)
    };
    assert_eq!(exchange(Via::Datagram), Ok(Via::Datagram));
    assert_eq!(exchange(Via::Datagram), Err(Drop::Replay));
    assert_eq!(exchange(Via::Stream), Ok(Via::Stream));
    assert!(exchange(Via::Stream).is_err());
}
