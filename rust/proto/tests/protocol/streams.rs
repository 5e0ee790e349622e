//! Streams: messages in both directions, half-close, reset and acknowledgement.

use ztransport_proto::fault::Retry;
use ztransport_proto::frame::{Kind, LAST, REFUSED};
use ztransport_proto::{Body, Event, FaultCode, Limits, Role, SendError, Time};

use crate::support::{End, Pair, connected_with_subject, frame, minimum_limits, pattern, whole};

/// Returns two connected ends with one stream that the dialer has opened, and that stream's id.
fn opened(limits: Limits) -> (Pair, u64) {
    let mut pair = Pair::with_subject(limits);
    let id = open(&mut pair);
    pair.exchange();
    let payload = whole(b"open");
    assert_eq!(
        pair.acceptor.event(),
        Event::StreamOpened {
            id,
            subject: 1,
            deadline: None,
            metadata: None,
            payload
        }
    );
    (pair, id)
}

fn open(pair: &mut Pair) -> u64 {
    let body = Body::Borrowed(b"open");
    pair.dialer
        .connection
        .open_stream(pair.now, 1, body, &[])
        .unwrap()
}

fn data(id: u64, bytes: &[u8]) -> Event {
    Event::StreamData {
        id,
        payload: whole(bytes),
    }
}

#[test]
fn w_34_the_low_bit_of_a_stream_id_shows_which_side_opened_it() {
    let (mut pair, id) = opened(Limits::default());
    assert_eq!(id & 1, 1);
    pair.acceptor.connection.subject("jobs").unwrap();
    let body = Body::Borrowed(b"");
    let other = pair
        .acceptor
        .connection
        .open_stream(pair.now, 1, body, &[])
        .unwrap();
    assert_eq!(other & 1, 0);
}

#[test]
fn w_35_stream_messages_arrive_in_order_in_both_directions() {
    let (mut pair, id) = opened(Limits::default());
    for size in [1, 100_000, 2, 0, 65_537] {
        let body = || Body::Owned(pattern(size).into());
        pair.dialer.connection.stream_send(id, body()).unwrap();
        pair.acceptor.connection.stream_send(id, body()).unwrap();
    }
    pair.exchange();
    let expected = [1, 100_000, 2, 0, 65_537].map(|size| data(id, &pattern(size)));
    assert_eq!(pair.dialer.take_events(), expected);
    assert_eq!(pair.acceptor.take_events(), expected);
}

#[test]
fn w_36_each_direction_of_a_stream_ends_independently() {
    let (mut pair, id) = opened(Limits::default());
    pair.dialer
        .connection
        .stream_send(id, Body::Borrowed(b"last"))
        .unwrap();
    pair.dialer.connection.stream_finish(id).unwrap();
    assert_eq!(
        pair.dialer.connection.stream_finish(id),
        Err(SendError::Unknown)
    );
    let late = pair.dialer.connection.stream_send(id, Body::Borrowed(b"x"));
    assert_eq!(late, Err(SendError::Unknown));
    pair.exchange();
    assert_eq!(
        pair.acceptor.take_events(),
        [data(id, b"last"), Event::StreamEnd { id }]
    );
    pair.acceptor
        .connection
        .stream_send(id, Body::Borrowed(b"still"))
        .unwrap();
    pair.acceptor.connection.stream_finish(id).unwrap();
    pair.exchange();
    assert_eq!(
        pair.dialer.take_events(),
        [data(id, b"still"), Event::StreamEnd { id }]
    );
    assert_eq!(pair.dialer.connection.statistics().streams_open, 1);
}

#[test]
fn w_36_an_ended_stream_closes_once_all_its_messages_are_consumed() {
    let (mut pair, id) = opened(Limits::default());
    pair.dialer
        .connection
        .stream_send(id, Body::Borrowed(b"last"))
        .unwrap();
    pair.dialer.connection.stream_finish(id).unwrap();
    pair.acceptor.connection.stream_finish(id).unwrap();
    pair.exchange();
    pair.acceptor.take_events();
    assert_eq!(pair.dialer.event(), Event::StreamEnd { id });
    pair.acceptor.connection.release_stream(id, 1, 4);
    pair.exchange();
    let closed = Event::StreamClosed { id };
    assert_eq!(pair.acceptor.event(), closed);
    assert_eq!(
        pair.dialer.take_events(),
        [Event::StreamAcknowledged { id, count: 1 }, closed]
    );
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
}

#[test]
fn w_36_stream_end_follows_the_fragments_of_the_last_message() {
    let (mut pair, id) = opened(Limits::default());
    let large = Body::Owned(pattern(300_000).into());
    pair.dialer.connection.stream_send(id, large).unwrap();
    pair.dialer.connection.stream_finish(id).unwrap();
    pair.exchange();
    assert_eq!(
        pair.acceptor.take_events(),
        [data(id, &pattern(300_000)), Event::StreamEnd { id }]
    );
}

#[test]
fn w_37_a_reset_ends_both_directions_of_a_stream_and_lets_another_stream_open() {
    let (mut pair, id) = opened(minimum_limits());
    pair.acceptor
        .connection
        .stream_send(id, Body::Borrowed(b"crossing"))
        .unwrap();
    pair.dialer
        .connection
        .stream_reset(id, FaultCode::Cancelled, "enough");
    let late = pair.dialer.connection.stream_send(id, Body::Borrowed(b"x"));
    assert_eq!(late, Err(SendError::Unknown));
    pair.exchange();
    let (code, text) = (FaultCode::Cancelled, whole(b"enough"));
    let retry = Retry::Unknown;
    assert_eq!(
        pair.acceptor.event(),
        Event::StreamReset {
            id,
            code,
            retry,
            text
        }
    );
    assert!(pair.dialer.take_events().is_empty());
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
    assert_eq!((0..4).map(|_| open(&mut pair)).count(), 4);
    pair.exchange();
    assert_eq!(pair.acceptor.take_events().len(), 4);
}

#[test]
fn w_37_simultaneous_resets_close_the_stream_without_events() {
    let (mut pair, id) = opened(Limits::default());
    pair.dialer
        .connection
        .stream_reset(id, FaultCode::Cancelled, "");
    pair.acceptor
        .connection
        .stream_reset(id, FaultCode::Overloaded, "");
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty() && pair.acceptor.take_events().is_empty());
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
    assert_eq!(pair.dialer.connection.statistics().ignored_ids, 0);
}

#[test]
fn w_37_a_reset_discards_a_partially_received_message() {
    let (mut pair, id) = opened(Limits::default());
    let large = Body::Owned(pattern(900_000).into());
    pair.dialer.connection.stream_send(id, large).unwrap();
    let first = pair.dialer.connection.poll_output(pair.now).to_vec();
    pair.dialer.connection.consume_output();
    pair.acceptor.read(pair.now, &first).unwrap();
    assert!(pair.acceptor.connection.statistics().assembly_bytes > 0);
    pair.acceptor
        .connection
        .stream_reset(id, FaultCode::Overloaded, "");
    pair.exchange();
    assert!(matches!(pair.dialer.event(), Event::StreamReset { .. }));
    assert_eq!(pair.acceptor.connection.statistics().assembly_bytes, 0);
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
}

#[test]
fn w_37_resetting_a_stream_that_both_sides_have_finished_causes_no_error() {
    let (mut pair, id) = opened(Limits::default());
    pair.dialer.connection.stream_finish(id).unwrap();
    pair.exchange();
    pair.acceptor.take_events();
    pair.acceptor.connection.stream_finish(id).unwrap();
    pair.acceptor
        .connection
        .stream_reset(id, FaultCode::Cancelled, "");
    pair.exchange();
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
    assert_eq!(pair.dialer.connection.statistics().ignored_ids, 0);
}

#[test]
fn w_38_consumed_stream_messages_are_acknowledged_cumulatively() {
    let (mut pair, id) = opened(Limits::default());
    for _ in 0..10 {
        pair.dialer
            .connection
            .stream_send(id, Body::Borrowed(b"x"))
            .unwrap();
    }
    pair.exchange();
    assert_eq!(pair.acceptor.take_events().len(), 10);
    pair.acceptor.connection.release_stream(id, 4, 4);
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty());
    pair.acceptor.connection.flush_credit_stream(id);
    pair.exchange();
    assert_eq!(
        pair.dialer.event(),
        Event::StreamAcknowledged { id, count: 4 }
    );
    pair.acceptor.connection.release_stream(id, 6, 6);
    pair.exchange();
    assert_eq!(
        pair.dialer.event(),
        Event::StreamAcknowledged { id, count: 10 }
    );
}

#[test]
fn w_38_a_blocked_stream_gets_an_event_when_credit_returns() {
    let (mut pair, id) = opened(minimum_limits());
    let sent = (0..100).take_while(|_| {
        pair.dialer
            .connection
            .stream_send(id, Body::Borrowed(b"x"))
            .is_ok()
    });
    assert_eq!(sent.count(), 64);
    let refused = pair.dialer.connection.stream_send(id, Body::Borrowed(b"x"));
    assert_eq!(refused, Err(SendError::NoCredit));
    pair.exchange();
    pair.acceptor.take_events();
    pair.acceptor.connection.release_stream(id, 32, 32);
    pair.exchange();
    let acknowledged = Event::StreamAcknowledged { id, count: 32 };
    assert_eq!(
        pair.dialer.take_events(),
        [acknowledged, Event::StreamCredit { id }]
    );
    assert_eq!(
        pair.dialer.connection.stream_send(id, Body::Borrowed(b"x")),
        Ok(())
    );
}

#[test]
fn w_34_sender_and_receiver_enforce_streams_max() {
    let mut pair = Pair::with_subject(minimum_limits());
    let ids: Vec<u64> = (0..4).map(|_| open(&mut pair)).collect();
    let body = Body::Borrowed(b"");
    let fifth = pair.dialer.connection.open_stream(pair.now, 1, body, &[]);
    assert_eq!(fifth, Err(SendError::Limit("streams_max")));
    assert_eq!(ids.len(), 4);
    let mut end = connected_with_subject(minimum_limits());
    let opens: Vec<Vec<u8>> = (0..5)
        .map(|slot| {
            frame(
                Kind::StreamOpen,
                LAST,
                1,
                (slot + 1) << 16 | slot << 1 | 1,
                b"",
            )
        })
        .collect();
    end.read(Time::ZERO, &opens[..4].concat()).unwrap();
    let error = end.read(Time::ZERO, &opens[4]).unwrap_err();
    assert_eq!(error.reason(), "over_window");
}

#[test]
fn w_34_the_opening_payload_of_a_stream_is_limited_to_64_kib() {
    let mut pair = Pair::with_subject(Limits::default());
    for (bytes, accepted) in [(65_535, true), (65_536, true), (65_537, false)] {
        let body = Body::Owned(vec![0; bytes].into());
        let opened = pair.dialer.connection.open_stream(pair.now, 1, body, &[]);
        assert_eq!(opened.is_ok(), accepted, "{bytes} bytes");
    }
    pair.exchange();
    assert_eq!(pair.acceptor.take_events().len(), 2);
}

#[test]
fn w_35_invalid_stream_frame_sequences_close_the_connection() {
    const ID: u64 = 0x1_0001;
    let open = || frame(Kind::StreamOpen, LAST, 1, ID, b"");
    let end = || frame(Kind::StreamEnd, 0, 0, ID, b"");
    let data = |flags: u8, bytes: usize| frame(Kind::StreamData, flags, 0, ID, &vec![0; bytes]);
    let ours = frame(Kind::StreamOpen, LAST, 1, 0x1_0000, b"");
    let begun = frame(
        Kind::StreamData,
        0,
        0,
        ID,
        &[&9_000_u32.to_le_bytes()[..], &[0; 4_096]].concat(),
    );
    let cases = [
        (vec![ours], "bad_frame"),
        (vec![open(), end(), end()], "wrong_state"),
        (vec![open(), end(), data(LAST, 1)], "wrong_state"),
        (vec![open(), begun.clone(), end()], "wrong_state"),
        (vec![open(), begun, data(LAST, 1)], "bad_frame"),
        (vec![open(), data(LAST | 4, 1)], "bad_frame"),
        (
            vec![open(), frame(Kind::Credit, 0, 0, ID, &[1; 16])],
            "bad_credit",
        ),
        (
            vec![frame(Kind::StreamOpen, 0, 1, ID, &[0; 100])],
            "bad_flags",
        ),
    ];
    for (index, (frames, reason)) in cases.iter().enumerate() {
        let mut receiver = connected_with_subject(Limits::default());
        let error = receiver.read(Time::ZERO, &frames.concat()).unwrap_err();
        assert_eq!(error.reason(), *reason, "case {index}");
    }
}

#[test]
fn w_37_flow_control_is_still_enforced_on_a_stream_that_was_reset() {
    let mut end = connected_with_subject(minimum_limits());
    let open = frame(Kind::StreamOpen, LAST, 1, 0x1_0001, b"");
    end.read(Time::ZERO, &open).unwrap();
    end.connection
        .stream_reset(0x1_0001, FaultCode::Overloaded, "");
    end.take_events();
    let message = frame(Kind::StreamData, LAST, 0, 0x1_0001, b"x");
    end.read(Time::ZERO, &message.repeat(64)).unwrap();
    assert!(end.take_events().is_empty());
    assert_eq!(
        end.read(Time::ZERO, &message).unwrap_err().reason(),
        "over_window"
    );
}

#[test]
fn commands_on_an_unknown_stream_send_nothing() {
    let mut end = crate::support::connected(Role::Dialer, Limits::default());
    assert_eq!(
        end.connection.stream_finish(0x1_0001),
        Err(SendError::Unknown)
    );
    end.connection
        .stream_reset(0x1_0001, FaultCode::Cancelled, "");
    end.connection.release_stream(0x1_0001, 1, 1);
    assert!(end.write(Time::ZERO).is_empty());
}

/// Returns the retry class of the reset that an end has received last.
fn retry_of_reset(end: &mut End) -> Retry {
    match end.take_events().pop() {
        Some(Event::StreamReset { retry, .. }) => retry,
        other => panic!("{other:?} is no reset"),
    }
}

#[test]
fn w_97_a_refusal_is_retry_safe_unless_the_stream_has_had_a_message() {
    for (has_sent, retry) in [(false, Retry::NotStarted), (true, Retry::Unknown)] {
        let (mut pair, id) = opened(Limits::default());
        let handler = &mut pair.acceptor.connection;
        if has_sent {
            handler.stream_send(id, Body::Borrowed(b"x")).unwrap();
        }
        handler.stream_refuse(id, FaultCode::Overloaded, "");
        pair.exchange();
        assert_eq!(retry_of_reset(&mut pair.dialer), retry);
    }
}

#[test]
fn w_97_the_opener_of_a_stream_cannot_refuse_it() {
    let (mut pair, id) = opened(Limits::default());
    let reset = frame(Kind::StreamReset, REFUSED, 0, id, &[5, 0]);
    pair.acceptor.read(pair.now, &reset).unwrap();
    assert_eq!(retry_of_reset(&mut pair.acceptor), Retry::Unknown);
}

#[test]
fn w_34_openings_leave_space_for_the_largest_message_and_wait_for_a_stream_to_close() {
    let mut pair = Pair::with_subject(Limits::default());
    let opening = pattern(32 << 10);
    let open = |pair: &mut Pair| {
        (pair.dialer.connection).open_stream(pair.now, 1, Body::Borrowed(&opening), &[])
    };
    let ids: Vec<u64> = (0..600).map_while(|_| open(&mut pair).ok()).collect();
    assert_eq!(open(&mut pair), Err(SendError::NoCredit));
    pair.exchange();
    pair.acceptor.connection.await_stream(ids[0]);
    let largest = Body::Owned(pattern(4 << 20).into());
    let first_try = pair.dialer.connection.stream_send(ids[0], largest.clone());
    pair.exchange();
    let sent = first_try.or_else(|_| pair.dialer.connection.stream_send(ids[0], largest));
    assert_eq!(sent, Ok(()));
    pair.exchange();
    pair.dialer.take_events();
    (pair.acceptor.connection).stream_reset(ids[0], FaultCode::Cancelled, "");
    pair.exchange();
    let credit = Event::SubjectCredit { subject: 1 };
    assert!(pair.dialer.take_events().contains(&credit));
    assert!(open(&mut pair).is_ok());
}

/// Sends messages of 1,000 bytes on a stream of the dialer until it must wait, and returns them.
fn back_up(pair: &mut Pair, id: u64) -> Vec<Event> {
    let mut sent = Vec::new();
    for number in 0..=u8::MAX {
        let message = [number; 1_000];
        if (pair
            .dialer
            .connection
            .stream_send(id, Body::Borrowed(&message)))
        .is_err()
        {
            break;
        }
        sent.push(data(id, &message));
    }
    sent
}

#[test]
fn w_19_a_request_overtakes_the_backlog_of_streams_which_keep_their_order() {
    let mut pair = Pair::with_subject(Limits::default());
    let ids = [(); 8].map(|()| open(&mut pair));
    let sent = ids.map(|id| back_up(&mut pair, id));
    assert!(sent.iter().map(Vec::len).sum::<usize>() > 500);
    pair.request(b"quick", 0, 1).unwrap();
    pair.exchange();
    let events = pair.acceptor.take_events();
    let before = events
        .iter()
        .take_while(|event| !matches!(event, Event::Request { .. }));
    assert!(before.count() < 140);
    for (id, sent) in ids.into_iter().zip(sent) {
        let is_own =
            |event: &&Event| matches!(event, Event::StreamData { id: of, .. } if *of == id);
        assert!(events.iter().filter(is_own).eq(&sent));
    }
}

#[test]
fn w_37_a_reset_follows_the_small_messages_of_a_backlog() {
    let mut pair = Pair::with_subject(Limits::default());
    let (first, last) = (open(&mut pair), open(&mut pair));
    back_up(&mut pair, first);
    for size in [1, 2, 70_000, 3] {
        let body = Body::Owned(pattern(size).into());
        pair.dialer.connection.stream_send(last, body).unwrap();
    }
    pair.dialer
        .connection
        .stream_reset(last, FaultCode::Cancelled, "");
    pair.exchange();
    let mut events = pair.acceptor.take_events();
    events.retain(|event| {
        matches!(event, Event::StreamData { id, .. } | Event::StreamReset { id, .. } if *id == last)
    });
    assert!(matches!(events.pop(), Some(Event::StreamReset { .. })));
    assert_eq!(events, [1, 2].map(|size| data(last, &pattern(size))));
    assert_eq!(pair.dialer.connection.output_bytes(), 0);
}
