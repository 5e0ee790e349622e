//! Leaving a stream with messages unacknowledged, and without a reset.

use ztransport_proto::frame::{Kind, LAST, LEAVE, PREFACE};
use ztransport_proto::hello::STREAM_LEAVE;
use ztransport_proto::{Body, Event, FaultCode, Limits, Role, Time};

use crate::support::{End, Pair, frame, hello_frame, minimum_limits, pattern, raw_frame, settings};

/// Opens a stream whose dialer has read two messages, and has finished with the first.
fn read_two(pair: &mut Pair) -> u64 {
    let dialer = &mut pair.dialer.connection;
    let id = (dialer.open_stream(pair.now, 1, Body::Borrowed(b""), &[])).unwrap();
    pair.exchange();
    for _ in 0..2 {
        let acceptor = &mut pair.acceptor.connection;
        acceptor.stream_send(id, Body::Borrowed(b"job")).unwrap();
    }
    pair.exchange();
    pair.dialer.connection.release_stream(id, 1, 6);
    pair.dialer.take_events();
    pair.acceptor.take_events();
    id
}

fn leave(pair: &mut Pair, id: u64) {
    pair.dialer.connection.stream_finish(id).unwrap();
    assert!(pair.dialer.connection.stream_leave(id));
}

#[test]
fn w_101_a_left_stream_keeps_its_count_and_closes_when_the_peer_ends() {
    let mut pair = Pair::with_subject(Limits::default());
    let id = read_two(&mut pair);
    leave(&mut pair, id);
    pair.dialer.connection.release_stream(id, 1, 0);
    pair.exchange();
    let acknowledged = Event::StreamAcknowledged { id, count: 1 };
    let (end, left) = (Event::StreamEnd { id }, Event::StreamLeft { id });
    assert_eq!(pair.acceptor.take_events(), [acknowledged, end, left]);
    assert!(pair.acceptor.connection.has_live_streams());
    pair.acceptor.connection.stream_finish(id).unwrap();
    pair.exchange();
    for end in [&mut pair.dialer, &mut pair.acceptor] {
        assert_eq!(end.take_events().last(), Some(&Event::StreamClosed { id }));
        assert!(end.connection.is_drained());
    }
}

#[test]
fn w_101_the_event_follows_the_last_message_and_that_is_still_acknowledged() {
    let mut pair = Pair::with_subject(Limits::default());
    let id = read_two(&mut pair);
    let large = Body::Owned(pattern(300_000).into());
    pair.dialer.connection.stream_send(id, large).unwrap();
    leave(&mut pair, id);
    pair.exchange();
    let ending = [Event::StreamEnd { id }, Event::StreamLeft { id }];
    assert!(pair.acceptor.take_events().ends_with(&ending));
    pair.acceptor.connection.release_stream(id, 1, 300_000);
    pair.exchange();
    let acknowledged = Event::StreamAcknowledged { id, count: 1 };
    assert_eq!(pair.dialer.take_events(), [acknowledged]);
}

#[test]
fn w_101_leaving_frees_the_slot_at_once_and_is_no_flood_even_if_it_crosses_a_reset() {
    let mut pair = Pair::with_subject(minimum_limits());
    for round in 0..5_000 {
        let id = read_two(&mut pair);
        let acceptor = &mut pair.acceptor.connection;
        match round % 2 {
            0 => acceptor.stream_finish(id).unwrap(),
            _ => acceptor.stream_reset(id, FaultCode::Cancelled, ""),
        }
        if round % 4 == 0 {
            pair.exchange();
        }
        leave(&mut pair, id);
        pair.exchange();
        assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
    }
}

#[test]
fn w_101_repeated_leave_frames_are_a_flood() {
    let mut pair = Pair::with_subject(Limits::default());
    let id = read_two(&mut pair);
    let frames = raw_frame(LEAVE, 0, 0, id, &[]).repeat(2_000);
    assert!(pair.acceptor.read(pair.now, &frames).is_err());
}

#[test]
fn w_101_leave_is_sent_only_after_finishing_and_to_a_peer_with_the_capability() {
    for is_capable in [true, false] {
        let mut hello = hello_frame(&settings("peer", Limits::default()));
        let capabilities = hello.windows(4).rposition(|field| field == [12, 0, 8, 0]);
        if !is_capable {
            hello[capabilities.unwrap() + 4] &= !(STREAM_LEAVE as u8);
        }
        let (now, id) = (Time::from_nanos(0), 0x1_0001);
        let mut end = End::new(Role::Acceptor, settings("own", Limits::default()));
        let subject = frame(Kind::Subject, 0, 1, 0, b"jobs");
        let open = frame(Kind::StreamOpen, LAST, 1, id, b"");
        end.read(now, &[&PREFACE[..], &hello, &subject, &open].concat())
            .unwrap();
        assert!(!end.connection.stream_leave(id));
        end.connection.stream_finish(id).unwrap();
        end.write(now);
        assert_eq!(end.connection.stream_leave(id), is_capable);
        assert_eq!(!end.write(now).is_empty(), is_capable);
    }
}
