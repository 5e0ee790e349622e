//! Joining succeeds while the members' ports are flooded.

use crate::support::{FakeSender, Packet, TestCluster, address, key, node};
use ztransport_gossip::limits::HEADER_BYTES;
use ztransport_gossip::wire::{Kind, Message};

/// Number of datagrams in one flood: enough to exhaust a plausible per-second rate limit.
const FLOOD: u64 = 5_000;

/// Joins a new member while `flood` is delivered before every step, and asserts that the first
/// attempt succeeds.
fn join_through(cluster: &mut TestCluster, flood: &[Packet]) {
    let deliver_flood = |cluster: &mut TestCluster| {
        for packet in flood {
            // The result does not matter: the flood is either forgeries, which are dropped, or
            // replayed join requests, which get a reply.
            let _ = cluster.deliver(packet).expect("it is for a member");
        }
        cluster.nodes.iter_mut().for_each(|node| {
            crate::support::sent(node);
        });
    };
    let newcomer = cluster.nodes.len();
    cluster.nodes.push(node(newcomer as u8 + 1));
    deliver_flood(cluster);
    let now = cluster.now;
    let joining = cluster.nodes[newcomer].join(now, &[address(1)]);
    joining.expect("one seed");
    for _ in 0..4 {
        let packets: Vec<Packet> = cluster
            .nodes
            .iter_mut()
            .flat_map(crate::support::sent)
            .collect();
        deliver_flood(cluster);
        for packet in packets {
            let _ = cluster.deliver(&packet);
        }
    }
    assert!(cluster.nodes[newcomer].is_joined());
}

#[test]
fn g_8_a_flood_of_forgeries_does_not_delay_joining() {
    let mut cluster = TestCluster::joined(2);
    let forgery = |number: u64| {
        let kinds = [Kind::Hello, Kind::HelloReply, Kind::Sealed];
        let mut forger = FakeSender::new(1 + number, &key(2));
        let bytes = forger.seal_as(kinds[number as usize % 3], 0, &[]);
        let bytes = [&bytes[..HEADER_BYTES], &[0; 60]].concat();
        let (from, to) = (address(99), address([1, 3][number as usize % 2]));
        Packet { from, to, bytes }
    };
    let flood: Vec<Packet> = (0..FLOOD).map(forgery).collect();
    join_through(&mut cluster, &flood);
}

#[test]
fn g_20_a_flood_of_replayed_join_requests_does_not_delay_a_real_join() {
    let mut cluster = TestCluster::joined(2);
    let hello = Message::Hello {
        generation: 1,
        name: "recorded",
    };
    let bytes = FakeSender::new(77, &key(1)).seal_as(Kind::Hello, 0, &[hello]);
    let (from, to) = (address(99), address(1));
    let replay = Packet { from, to, bytes };
    let flood = vec![replay; FLOOD as usize];
    join_through(&mut cluster, &flood);
}
