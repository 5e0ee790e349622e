//! The progress of a stream's messages over a slow link, and behind a node that forwards them.

use ztransport_proto::event::{Body, Event};
use ztransport_proto::frame::INQUIRY;
use ztransport_proto::limits::Limits;
use ztransport_proto::time::Time;

use crate::support::{Pair, pattern, raw_frame};

fn at(millis: u64) -> Time {
    Time::ZERO.after_millis(millis)
}

/// Returns a pair whose dialer has queued a message of `bytes` on a stream, and the stream's id.
fn sending(bytes: usize) -> (Pair, u64) {
    let mut pair = Pair::with_subject(Limits::default());
    let sender = &mut pair.dialer.connection;
    let id = sender.open_stream(at(0), 1, Body::Borrowed(b""), &[]);
    let id = id.unwrap();
    (sender.stream_send(id, Body::Borrowed(&pattern(bytes)))).unwrap();
    (pair, id)
}

/// Polls twice a second for 14 seconds, over a link that buffers everything and delivers `rate`
/// bytes a second until `frozen_ms`. Returns the last progress.
fn last_progress(bytes: usize, rate: usize, frozen_ms: u64) -> Option<Time> {
    let (mut pair, id) = sending(bytes);
    let (mut link, mut moved_at) = (Vec::new(), None);
    for millis in (500..=14_000).step_by(500) {
        moved_at = pair.dialer.connection.poll_progress(at(millis), id);
        link.extend(pair.dialer.write(at(millis)));
        if millis <= frozen_ms {
            let arrived: Vec<u8> = link.drain(..link.len().min(rate / 2)).collect();
            pair.acceptor.read(at(millis), &arrived).unwrap();
            let replies = pair.acceptor.write(at(millis));
            pair.dialer.read(at(millis), &replies).unwrap();
        }
    }
    moved_at
}

#[test]
fn w_102_a_stream_makes_progress_until_its_bytes_have_arrived() {
    assert_eq!(last_progress(590_000, 60_000, u64::MAX), Some(at(9_500)));
}

#[test]
fn w_102_a_stream_makes_no_progress_once_its_peer_is_frozen() {
    assert_eq!(last_progress(590_000, 60_000, 4_000), Some(at(4_000)));
}

#[test]
fn w_102_the_replies_to_probes_are_no_progress() {
    assert_eq!(last_progress(100, 60_000, u64::MAX), None);
}

#[test]
fn w_102_many_polls_share_one_probe() {
    let (mut pair, id) = sending(100);
    for millis in 0..1_000 {
        pair.dialer.connection.poll_progress(at(millis), id);
        pair.exchange();
    }
    assert_eq!(pair.dialer.connection.statistics().sent.pings, 4);
}

#[test]
fn w_95_a_message_that_arrives_quickly_causes_no_report() {
    let (mut pair, _) = sending(590_000);
    for piece in pair.dialer.write(at(0)).chunks(10_000) {
        pair.acceptor.read(at(100), piece).unwrap();
    }
    assert!(pair.acceptor.write(at(100)).is_empty());
}

#[test]
fn w_103_progress_on_a_later_hop_counts_with_its_age() {
    let (mut pair, id) = sending(100);
    pair.dialer.connection.poll_progress(at(0), id);
    pair.exchange();
    assert!(
        pair.acceptor
            .take_events()
            .contains(&Event::ProgressInquiry)
    );
    let moved = [(id + 2, at(50_000)), (id, at(49_000))];
    pair.acceptor.connection.report_onward(at(50_000), &moved);
    let report = pair.acceptor.write(at(50_000));
    pair.dialer.read(at(3_000), &report).unwrap();
    let moved_at = pair.dialer.connection.poll_progress(at(3_000), id);
    assert_eq!(moved_at, Some(at(2_000)));
}

#[test]
fn w_103_a_burst_of_inquiries_gets_one_answer() {
    let mut pair = Pair::new(Limits::default());
    pair.acceptor.take_events();
    let burst = raw_frame(INQUIRY, 0, 0, 0, &[]).repeat(100);
    pair.acceptor.read(at(0), &burst).unwrap();
    assert_eq!(pair.acceptor.take_events(), [Event::ProgressInquiry]);
}
