//! Requests, replies, deadlines and cancellation.

use ztransport_proto::frame::{Kind, LAST};
use ztransport_proto::{Body, Event, FaultCode, Limits, Retry, SendError, Time};

use crate::support::{Pair, connected_with_subject, frame, pattern, whole};

fn request_id(event: &Event) -> u64 {
    let Event::Request { id, .. } = event else {
        panic!("{event:?}")
    };
    *id
}

/// Returns two connected ends whose acceptor has received one request, and that request's id.
/// Events at the dialer identify the request by the token 7.
fn pair_with_request(deadline_ms: u64) -> (Pair, u64) {
    let mut pair = Pair::with_subject(Limits::default());
    pair.request(b"question", deadline_ms, 7).unwrap();
    pair.exchange();
    let id = request_id(&pair.acceptor.event());
    (pair, id)
}

#[test]
fn w_20_a_request_gets_exactly_one_reply() {
    let (mut pair, id) = pair_with_request(0);
    assert_eq!(
        pair.acceptor
            .connection
            .reply(id, Body::Borrowed(b"answer")),
        Ok(())
    );
    let again = pair
        .acceptor
        .connection
        .reply(id, Body::Borrowed(b"answer"));
    assert_eq!(again, Err(SendError::Unknown));
    pair.exchange();
    assert_eq!(
        pair.dialer.event(),
        Event::Reply {
            token: 7,
            payload: whole(b"answer")
        }
    );
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
}

#[test]
fn w_20_replies_may_arrive_in_any_order() {
    let mut pair = Pair::with_subject(Limits::default());
    for token in 0..10 {
        pair.request(&[token as u8], 0, token).unwrap();
    }
    pair.exchange();
    let requests = pair.acceptor.take_events();
    for request in requests.iter().rev() {
        let Event::Request { id, payload, .. } = request else {
            panic!("{request:?}")
        };
        let body = Body::Borrowed(payload.as_slice(&[]));
        pair.acceptor.connection.reply(*id, body).unwrap();
    }
    pair.exchange();
    let replies = pair.dialer.take_events();
    let expected = (0..10).rev().map(|token| Event::Reply {
        token,
        payload: whole(&[token as u8]),
    });
    assert_eq!(replies, expected.collect::<Vec<_>>());
}

#[test]
fn w_20_large_requests_and_replies_arrive_whole() {
    let mut pair = Pair::with_subject(Limits::default());
    for size in [65_535, 65_536, 65_537, 131_072, 1_000_000] {
        pair.request(&pattern(size), 1_000, 1).unwrap();
        pair.exchange();
        let request = pair.acceptor.event();
        let Event::Request {
            id,
            payload,
            deadline,
            ..
        } = request
        else {
            panic!("{size}")
        };
        assert_eq!(
            (payload, deadline),
            (whole(&pattern(size)), Some(pair.now.after_millis(1_000)))
        );
        let body = Body::Owned(pattern(size).into());
        pair.acceptor.connection.reply(id, body).unwrap();
        pair.exchange();
        assert_eq!(
            pair.dialer.event(),
            Event::Reply {
                token: 1,
                payload: whole(&pattern(size))
            }
        );
    }
}

#[test]
fn w_21_a_failed_request_reports_its_error_code_retry_safety_and_text_to_the_caller() {
    let (mut pair, id) = pair_with_request(0);
    let code = FaultCode::Rejected(0x1234);
    pair.acceptor
        .connection
        .fault(id, code, Retry::Failed, "no such order")
        .unwrap();
    pair.exchange();
    let text = whole(b"no such order");
    assert_eq!(
        pair.dialer.event(),
        Event::Fault {
            token: 7,
            code,
            retry: Retry::Failed,
            text,
            defect: None
        }
    );
}

#[test]
fn w_22_an_expired_request_is_cancelled_at_both_sides() {
    let (mut pair, id) = pair_with_request(100);
    pair.advance(101);
    assert_eq!(pair.dialer.event(), Event::Expired { token: 7 });
    assert_eq!(pair.acceptor.event(), Event::Cancelled { id });
    pair.acceptor
        .connection
        .reply(id, Body::Borrowed(b"too late"))
        .unwrap();
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty());
    let statistics = pair.dialer.connection.statistics();
    assert_eq!(
        (statistics.late_answers, statistics.requests_in_flight),
        (1, 0)
    );
    assert_eq!((statistics.ignored_ids, statistics.expired), (0, 1));
}

#[test]
fn w_22_a_request_expires_exactly_at_its_deadline() {
    let (mut pair, _) = pair_with_request(100);
    let deadline = pair.now.after_millis(100);
    pair.dialer
        .timeout(Time::from_nanos(deadline.as_nanos() - 1))
        .unwrap();
    assert!(pair.dialer.events.is_empty());
    pair.dialer.timeout(deadline).unwrap();
    assert_eq!(pair.dialer.event(), Event::Expired { token: 7 });
}

#[test]
fn w_22_a_deadline_that_does_not_fit_the_frame_is_sent_as_none() {
    let longest = u64::from(u32::MAX);
    for deadline_ms in [longest - 1, longest, longest + 1] {
        let mut pair = Pair::with_subject(Limits::default());
        pair.request(b"question", deadline_ms, 7).unwrap();
        pair.exchange();
        let Event::Request { deadline, .. } = pair.acceptor.event() else {
            panic!("no request has arrived");
        };
        let expected = (deadline_ms <= longest).then(|| pair.now.after_millis(deadline_ms));
        assert_eq!(deadline, expected);
    }
}

#[test]
fn w_22_a_request_that_expires_between_fragments_is_never_started() {
    let mut end = connected_with_subject(Limits::default());
    let body = [
        &100_u32.to_le_bytes()[..],
        &5_000_u32.to_le_bytes(),
        &[0; 4_096],
    ]
    .concat();
    end.read(Time::ZERO, &frame(Kind::Request, 0, 1, 0x1_0000, &body))
        .unwrap();
    let late = Time::ZERO.after_millis(100);
    let rest = frame(Kind::Request, LAST | 4, 0, 0x1_0000, &[0; 904]);
    end.read(late, &rest).unwrap();
    assert!(end.take_events().is_empty());
    let reply = end.write(late);
    assert_eq!(reply[4], Kind::Fault as u8);
    assert_eq!(reply[16..19], [4, 0, 0], "deadline exceeded, not started");
    assert_eq!(end.connection.statistics().dropped_unstarted, 1);
}

#[test]
fn w_23_a_cancelled_request_counts_as_in_flight_until_the_peer_replies() {
    let (mut pair, id) = pair_with_request(0);
    assert_eq!(pair.dialer.connection.cancel(pair.now, id), Some(7));
    assert_eq!(pair.dialer.connection.cancel(pair.now, id), None);
    pair.exchange();
    assert_eq!(pair.acceptor.event(), Event::Cancelled { id });
    assert_eq!(pair.dialer.connection.statistics().requests_in_flight, 1);
    let code = FaultCode::Cancelled;
    pair.acceptor
        .connection
        .fault(id, code, Retry::Failed, "")
        .unwrap();
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty());
    assert_eq!(pair.dialer.connection.statistics().requests_in_flight, 0);
}

#[test]
fn w_23_no_fragment_of_a_request_is_sent_after_its_cancel() {
    let mut pair = Pair::with_subject(Limits::default());
    let id = pair.request(&pattern(1_000_000), 0, 7).unwrap();
    let first = pair.dialer.connection.poll_output(pair.now).to_vec();
    pair.dialer.connection.consume_output();
    assert_eq!(pair.dialer.connection.cancel(pair.now, id), Some(7));
    pair.acceptor.read(pair.now, &first).unwrap();
    pair.exchange();
    assert!(pair.acceptor.take_events().is_empty());
    let statistics = pair.acceptor.connection.statistics();
    assert_eq!(
        (statistics.dropped_unstarted, statistics.assembly_bytes),
        (1, 0)
    );
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
}

#[test]
fn w_23_a_reply_already_in_flight_when_its_request_is_cancelled_is_dropped() {
    let (mut pair, id) = pair_with_request(0);
    pair.acceptor
        .connection
        .reply(id, Body::Borrowed(b"answer"))
        .unwrap();
    assert_eq!(pair.dialer.connection.cancel(pair.now, id), Some(7));
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty() && pair.acceptor.take_events().is_empty());
    assert_eq!(pair.acceptor.connection.statistics().ignored_ids, 0);
    let statistics = pair.dialer.connection.statistics();
    assert_eq!((statistics.ignored_ids, statistics.late_answers), (0, 1));
}

#[test]
fn w_24_only_unsent_requests_are_safe_to_retry_after_a_lost_connection() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.request(b"left", 0, 1).unwrap();
    pair.exchange();
    pair.request(b"stayed", 0, 2).unwrap();
    let mut tokens = pair.dialer.connection.take_outstanding();
    tokens.sort_by_key(|(token, _)| *token);
    assert_eq!(tokens, [(1, Retry::Unknown), (2, Retry::NotStarted)]);
    assert_eq!(pair.dialer.connection.outstanding(), 0);
}

#[test]
fn w_24_an_unsent_request_discarded_by_a_connection_error_is_safe_to_retry() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.request(b"stayed", 0, 2).unwrap();
    let garbage = frame(Kind::Hello, 0, 0, 0, b"");
    pair.dialer.read(pair.now, &garbage).unwrap_err();
    assert_eq!(
        pair.dialer.connection.take_outstanding(),
        [(2, Retry::NotStarted)]
    );
}

#[test]
fn w_20_a_handler_whose_reply_is_refused_as_too_large_can_still_send_an_error() {
    let (mut pair, id) = pair_with_request(0);
    let limit = Limits::default().message_bytes_max;
    let body = Body::Owned(vec![0; limit as usize + 1].into());
    assert_eq!(
        pair.acceptor.connection.reply(id, body),
        Err(SendError::Oversize { limit })
    );
    pair.acceptor
        .connection
        .fault(id, FaultCode::Limit, Retry::Failed, "too long")
        .unwrap();
    pair.exchange();
    assert!(matches!(
        pair.dialer.event(),
        Event::Fault {
            code: FaultCode::Limit,
            ..
        }
    ));
}
