//! Anti-entropy between member tables that differ in many members (G-43).

use ztransport_gossip::limits::{BUCKETS, SYNC_DATAGRAMS_MAX, SYNC_DATAGRAMS_PER_SECOND};
use ztransport_gossip::wire::{Description, Message, State, Summaries, Summary};
use ztransport_gossip::{Node, Time};

use crate::support::{FakeSender, TestCluster, address, sent};

/// Number of `alive` messages that the tests pack into one datagram of an anti-entropy response.
const MEMBERS_PER_DATAGRAM: u64 = 16;

/// A cluster of three, whose first member has learned of `count` invented members through
/// anti-entropy.
fn after_sync_with(count: u64) -> (TestCluster, FakeSender) {
    let mut cluster = TestCluster::joined(3);
    let mut sender = FakeSender::of(&cluster.nodes[1]);
    for first in (1..=count).step_by(MEMBERS_PER_DATAGRAM as usize) {
        send_invented(
            &mut cluster,
            &mut sender,
            first..=count.min(first + MEMBERS_PER_DATAGRAM - 1),
        );
    }
    assert_eq!(u64::from(cluster.nodes[0].view().present()), 3 + count);
    (cluster, sender)
}

fn send_invented(
    cluster: &mut TestCluster,
    sender: &mut FakeSender,
    sids: std::ops::RangeInclusive<u64>,
) {
    let profile = cluster.nodes[1].profile().clone();
    let names: Vec<String> = sids.clone().map(|sid| format!("invented {sid}")).collect();
    let invented = sids.zip(&names).map(|(sid, name)| {
        let described = profile.describe(0);
        Message::Alive(Description {
            sid,
            name,
            ..described
        })
    });
    let part = Message::Part {
        last: false,
        more: false,
    };
    let messages: Vec<Message<'_>> = std::iter::once(part).chain(invented).collect();
    deliver(cluster, sender, &messages);
}

fn deliver(cluster: &mut TestCluster, sender: &mut FakeSender, messages: &[Message<'_>]) {
    let mut bytes = sender.seal(&cluster.nodes[0], messages);
    let result = cluster.nodes[0].handle_datagram(cluster.now, address(2), &mut bytes);
    assert_eq!(result, Ok(()));
}

/// Counts the anti-entropy exchanges that a member starts in the next `millis`, while none gets a
/// response.
fn syncs_started(node: &mut Node, from: Time, millis: u64) -> u64 {
    let before = node.statistics().syncs;
    for at in (10..=millis).step_by(10) {
        node.handle_timeout(from.after_millis(at));
        sent(node);
    }
    node.statistics().syncs - before
}

#[test]
fn g_43_learning_of_256_members_in_one_sync_starts_more_syncs_until_four_bring_nothing() {
    let (mut cluster, _) = after_sync_with(256);
    let now = cluster.now;
    assert_eq!(syncs_started(&mut cluster.nodes[0], now, 400), 2);
    let later = now.after_millis(400);
    assert_eq!(syncs_started(&mut cluster.nodes[0], later, 5_000), 2);
}

#[test]
fn g_43_learning_of_only_255_members_in_one_sync_starts_no_further_syncs() {
    let (mut cluster, _) = after_sync_with(255);
    let now = cluster.now;
    assert_eq!(syncs_started(&mut cluster.nodes[0], now, 5_000), 0);
}

#[test]
fn g_43_learning_of_many_suspicions_or_deaths_in_a_sync_starts_no_further_syncs() {
    for state in [State::Suspect, State::Dead] {
        let (mut cluster, mut sender) = after_sync_with(255);
        for sid in 1..=255 {
            let mut bytes = Vec::new();
            let summary = Summary {
                sid,
                state,
                incarnation: 0,
                version: 0,
            };
            Summaries::put(&mut bytes, &summary);
            let part = Message::Part {
                last: false,
                more: false,
            };
            let summaries = Summaries::new(&bytes).expect("valid summaries");
            let messages = [part, Message::Summaries(summaries)];
            deliver(&mut cluster, &mut sender, &messages);
        }
        let now = cluster.now;
        assert_eq!(syncs_started(&mut cluster.nodes[0], now, 1_000), 0);
    }
}

#[test]
fn g_43_sync_responses_are_limited_in_size_and_rate() {
    let (mut cluster, mut sender) = after_sync_with(2_000);
    let empty = [0; BUCKETS * 4];
    let request = Message::Digest {
        half: 0,
        buckets: &empty,
    };
    for _ in 0..2 {
        sent(&mut cluster.nodes[0]);
        let (mut total, mut longest) = (0, 0);
        for _ in 0..100 {
            deliver(&mut cluster, &mut sender, &[request]);
            let count = sent(&mut cluster.nodes[0]).len();
            (total, longest) = (total + count, longest.max(count));
        }
        // After its first response, the member may send an anti-entropy request of its own, so the
        // bounds allow one more datagram.
        let limit = SYNC_DATAGRAMS_PER_SECOND as usize;
        assert!(
            (limit - SYNC_DATAGRAMS_MAX..=limit + 1).contains(&total),
            "{total}"
        );
        assert!((SYNC_DATAGRAMS_MAX..=SYNC_DATAGRAMS_MAX + 1).contains(&longest));
        cluster.now = cluster.now.after_millis(1_000);
    }
}
