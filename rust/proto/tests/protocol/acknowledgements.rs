//! Tests of stream acknowledgements, flow-control credit for a stream's bytes, and stream resets.

use ztransport_proto::frame::LAZY;
use ztransport_proto::{Body, Event, FaultCode, Limits};

use crate::support::{Pair, pattern, raw_frame};

/// Makes the dialer open a stream and send messages of the given `sizes`. Returns the stream's id.
fn upload(pair: &mut Pair, sizes: &[usize]) -> u64 {
    let dialer = &mut pair.dialer.connection;
    let id = dialer
        .open_stream(pair.now, 1, Body::Borrowed(b""), &[])
        .unwrap();
    for size in sizes {
        dialer
            .stream_send(id, Body::Owned(pattern(*size).into()))
            .unwrap();
    }
    id
}

#[test]
fn w_38_acknowledgements_are_sent_after_a_short_delay_and_before_a_reset() {
    let mut pair = Pair::with_subject(Limits::default());
    let id = upload(&mut pair, &[1; 10]);
    pair.exchange();
    pair.acceptor.connection.release_stream(id, 1, 2);
    pair.advance(50);
    assert_eq!(
        pair.dialer.event(),
        Event::StreamAcknowledged { id, count: 1 }
    );
    pair.acceptor.connection.release_stream(id, 1, 1);
    pair.acceptor
        .connection
        .stream_reset(id, FaultCode::Cancelled, "");
    pair.exchange();
    assert!(matches!(
        pair.dialer.take_events()[..],
        [
            Event::StreamAcknowledged { count: 2, .. },
            Event::StreamReset { .. }
        ]
    ));
}

#[test]
fn w_37_a_reset_after_finishing_a_stream_still_delivers_its_messages() {
    for do_resets_cross in [false, true] {
        let mut pair = Pair::with_subject(Limits::default());
        let id = upload(&mut pair, &[]);
        pair.exchange();
        pair.acceptor.take_events();
        let acceptor = &mut pair.acceptor.connection;
        acceptor
            .stream_send(id, Body::Owned(pattern(1 << 20).into()))
            .unwrap();
        acceptor.stream_finish(id).unwrap();
        acceptor.stream_reset(id, FaultCode::Cancelled, "unread");
        if do_resets_cross {
            pair.dialer
                .connection
                .stream_reset(id, FaultCode::Cancelled, "");
        }
        pair.exchange();
        let has_all = matches!(
            pair.dialer.take_events()[..],
            [
                Event::StreamData { .. },
                Event::StreamEnd { .. },
                Event::StreamReset { .. }
            ]
        );
        assert_eq!(has_all, !do_resets_cross);
        assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
    }
}

#[test]
fn w_39_streams_that_the_application_had_time_to_serve_may_be_reset_at_any_rate() {
    let mut pair = Pair::with_subject(Limits::default());
    for _ in 0..5_000 {
        let id = upload(&mut pair, &[]);
        pair.exchange();
        pair.now = pair.now.after_nanos(1_000);
        pair.dialer
            .connection
            .stream_reset(id, FaultCode::Cancelled, "");
        pair.exchange();
    }
    assert_eq!(pair.acceptor.take_events().len(), 10_000);
}

/// Returns a pair whose acceptor has finished the one message of a stream, and that stream. The
/// dialer has offered lazy acknowledgements for a queue of this size.
fn finished_one(count_max: u64, bytes_max: u64) -> (Pair, u64) {
    let mut pair = Pair::with_subject(Limits::default());
    let id = upload(&mut pair, &[1]);
    pair.exchange();
    pair.dialer.connection.permit_lazy(id, count_max, bytes_max);
    pair.exchange();
    pair.acceptor.connection.release_stream(id, 1, 1);
    pair.acceptor.connection.await_stream(id);
    pair.exchange();
    (pair, id)
}

fn is_acknowledged(pair: &mut Pair) -> bool {
    let events = pair.dialer.take_events();
    (events.iter()).any(|event| matches!(event, Event::StreamAcknowledged { .. }))
}

#[test]
fn w_96_a_lazy_stream_is_acknowledged_late_but_within_200_ms() {
    let (mut pair, _) = finished_one(1 << 17, 64 << 20);
    pair.advance(100);
    assert!(!is_acknowledged(&mut pair));
    pair.advance(100);
    assert!(is_acknowledged(&mut pair));
}

#[test]
fn w_96_a_stream_is_not_lazy_if_the_queue_is_small_in_messages_or_bytes() {
    for (count_max, bytes_max) in [(10_000, 64 << 20), (1 << 17, 4 << 20)] {
        assert!(is_acknowledged(&mut finished_one(count_max, bytes_max).0));
    }
}

#[test]
fn w_96_the_delay_ends_on_leaving_draining_and_withdrawal() {
    let endings: [fn(&mut Pair, u64); 8] = [
        |pair, id| pair.dialer.connection.permit_lazy(id, 0, 0),
        |pair, id| pair.dialer.connection.stream_finish(id).unwrap(),
        |pair, id| pair.acceptor.connection.stream_finish(id).unwrap(),
        |pair, id| (pair.acceptor.connection).stream_reset(id, FaultCode::Cancelled, ""),
        |pair, _| pair.dialer.connection.goaway(FaultCode::ShuttingDown, ""),
        |pair, _| pair.acceptor.connection.goaway(FaultCode::ShuttingDown, ""),
        |pair, _| pair.acceptor.connection.prepare_close(),
        |pair, _| (pair.acceptor.connection).flush_acknowledgements(pair.now.after_millis(200)),
    ];
    for (number, end) in endings.into_iter().enumerate() {
        let (mut pair, id) = finished_one(1 << 17, 64 << 20);
        pair.acceptor.connection.flush_acknowledgements(pair.now);
        pair.exchange();
        assert!(!is_acknowledged(&mut pair));
        end(&mut pair, id);
        pair.exchange();
        assert!(is_acknowledged(&mut pair), "ending {number}");
    }
}

/// Returns the sizes of the dialer's queue that the acceptor has reported since the last call.
fn reported_queues(pair: &mut Pair) -> Vec<(u64, u64)> {
    let queue = |event| match event {
        Event::StreamLazy {
            count_max,
            bytes_max,
            ..
        } => Some((count_max, bytes_max)),
        _ => None,
    };
    pair.acceptor
        .take_events()
        .into_iter()
        .filter_map(queue)
        .collect()
}

#[test]
fn w_96_a_reader_learns_the_smallest_queue_that_permits_laziness() {
    let (count, bytes) = reported_queues(&mut finished_one(u64::MAX, u64::MAX).0)[0];
    assert!(!is_acknowledged(&mut finished_one(count, bytes).0));
    assert!(is_acknowledged(&mut finished_one(count - 1, bytes).0));
    assert!(is_acknowledged(&mut finished_one(count, bytes - 1).0));
}

#[test]
fn w_96_a_reader_learns_that_laziness_has_ended() {
    let endings: [fn(&mut Pair, u64); 5] = [
        |pair, id| pair.dialer.connection.permit_lazy(id, 0, 0),
        |pair, id| pair.dialer.connection.stream_finish(id).unwrap(),
        |pair, id| pair.acceptor.connection.stream_finish(id).unwrap(),
        |pair, _| pair.dialer.connection.goaway(FaultCode::ShuttingDown, ""),
        |pair, _| pair.acceptor.connection.goaway(FaultCode::ShuttingDown, ""),
    ];
    for (number, end) in endings.into_iter().enumerate() {
        let (mut pair, id) = finished_one(u64::MAX, u64::MAX);
        end(&mut pair, id);
        pair.advance(1);
        assert_eq!(reported_queues(&mut pair)[1..], [(0, 0)], "ending {number}");
    }
}

#[test]
fn w_96_lazy_frames_flood_only_beyond_two_for_each_stream() {
    let mut pair = Pair::with_subject(Limits::default());
    let ids = [(); 1_000].map(|()| upload(&mut pair, &[]));
    pair.exchange();
    let all = ids.map(|id| raw_frame(LAZY, 0, 0, id, &[1])).concat();
    assert!(pair.dialer.read(pair.now, &all.repeat(2)).is_ok());
    assert!(pair.dialer.read(pair.now, &all.repeat(2)).is_err());
}
