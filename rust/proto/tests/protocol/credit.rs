//! Flow control: the credit for requests and for each subject's one-way messages, the send buffer's
//! limit, and the events that report new credit.

use ztransport_proto::event::Caller;
use ztransport_proto::frame::{Kind, LAST, credit_body};
use ztransport_proto::{Body, Event, FaultCode, Limits, Retry, SendError, Time};

use crate::support::{Pair, connected_with_subject, frame, minimum_limits, pattern};

/// Sends one-way messages from the dialer until one is refused. Returns the number sent and the
/// refusal.
fn send_until_refused(pair: &mut Pair, bytes: &[u8]) -> (usize, SendError) {
    for count in 0.. {
        if let Err(error) = pair.dialer.send(1, bytes) {
            return (count, error);
        }
    }
    unreachable!("sending is never refused")
}

/// Sends requests from the dialer until one is refused, and returns the number sent.
fn request_until_refused(pair: &mut Pair, subject: u16, bytes: &[u8]) -> usize {
    forward_until_refused(pair, 0, subject, bytes).0
}

/// Sends requests on behalf of `caller` until one is refused. Returns the number sent and the
/// refusal.
fn forward_until_refused(
    pair: &mut Pair,
    caller: u64,
    subject: u16,
    bytes: &[u8],
) -> (usize, SendError) {
    let connection = &mut pair.dialer.connection;
    let subject = connection.subject(&format!("s{subject}")).unwrap();
    for token in 0.. {
        let (body, origin) = (Body::Borrowed(bytes), Caller { token, caller });
        if let Err(error) = connection.request(pair.now, subject, body, None, &[], origin) {
            return (token as usize, error);
        }
    }
    unreachable!("requests are never refused")
}

#[test]
fn w_30_one_way_messages_are_refused_once_a_subject_has_too_many_in_flight() {
    let mut pair = Pair::with_subject(minimum_limits());
    assert_eq!(
        send_until_refused(&mut pair, b"x"),
        (256, SendError::NoCredit)
    );
    pair.exchange();
    assert_eq!(pair.acceptor.take_events().len(), 256);
    assert_eq!(pair.dialer.connection.statistics().unconfirmed, 256);
}

#[test]
fn w_30_one_way_messages_are_refused_once_a_subject_has_too_many_bytes_in_flight() {
    let mut pair = Pair::with_subject(minimum_limits());
    assert_eq!(
        send_until_refused(&mut pair, &pattern(65_536)),
        (4, SendError::NoCredit)
    );
    assert_eq!(pair.dialer.send(1, b"x"), Err(SendError::NoCredit));
}

#[test]
fn w_30_a_subject_that_is_out_of_credit_blocks_neither_other_subjects_nor_requests() {
    let mut pair = Pair::with_subject(minimum_limits());
    assert_eq!(pair.dialer.connection.subject("audit"), Ok(2));
    send_until_refused(&mut pair, b"x");
    assert_eq!(pair.dialer.send(2, b"passes"), Ok(()));
    pair.request(b"passes", 0, 1).unwrap();
}

#[test]
fn w_30_a_peer_that_exceeds_a_subjects_window_is_disconnected() {
    for (count, accepted) in [(255, true), (256, true), (257, false)] {
        let mut end = connected_with_subject(minimum_limits());
        let frames = frame(Kind::Send, LAST, 1, 0, b"x").repeat(count);
        let result = end.read(Time::ZERO, &frames);
        assert_eq!(result.is_ok(), accepted, "{count} messages");
        if let Err(error) = result {
            assert_eq!(error.reason(), "over_window");
        }
    }
}

#[test]
fn w_32_credit_is_sent_when_half_the_window_is_consumed() {
    let mut pair = Pair::with_subject(minimum_limits());
    send_until_refused(&mut pair, b"x");
    pair.exchange();
    pair.acceptor.connection.release_subject(1, 127, 127);
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty());
    pair.acceptor.connection.release_subject(1, 1, 1);
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::SubjectCredit { subject: 1 });
    assert_eq!(pair.dialer.connection.statistics().unconfirmed, 128);
    assert_eq!(
        send_until_refused(&mut pair, b"x"),
        (128, SendError::NoCredit)
    );
}

#[test]
fn w_32_a_blocked_sender_is_woken_only_when_its_message_fits() {
    let mut pair = Pair::with_subject(minimum_limits());
    let quarter = pattern(65_536);
    send_until_refused(&mut pair, &quarter);
    pair.exchange();
    pair.acceptor.connection.release_subject(1, 1, 10);
    pair.acceptor.connection.prepare_close();
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty());
    pair.acceptor.connection.release_subject(1, 0, 65_526);
    pair.acceptor.connection.release_subject(1, 1, 0);
    pair.acceptor.connection.prepare_close();
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::SubjectCredit { subject: 1 });
}

#[test]
fn w_33_a_ping_flushes_pending_credit() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.dialer.send(1, b"x").unwrap();
    pair.exchange();
    pair.acceptor.connection.release_subject(1, 1, 1);
    pair.exchange();
    assert_eq!(pair.dialer.connection.statistics().unconfirmed, 1);
    pair.advance(5_001);
    assert_eq!(pair.dialer.connection.statistics().unconfirmed, 0);
}

#[test]
fn w_31_an_invalid_credit_frame_closes_the_connection() {
    let credit = |count, bytes| frame(Kind::Credit, 0, 1, 0, &credit_body(count, bytes));
    for (credits, reason) in [
        (vec![credit(1, 2)], "bad_credit"),
        (vec![credit(2, 1)], "bad_credit"),
        (vec![credit(1, 1), credit(0, 0)], "bad_credit"),
        (
            vec![frame(Kind::Credit, 0, 2, 0, &credit_body(0, 0))],
            "bad_subject",
        ),
        (
            vec![frame(Kind::Credit, 0, 1, 1, &credit_body(0, 0))],
            "bad_frame",
        ),
        (
            vec![frame(Kind::Credit, 0, 0, 0, &credit_body(0, 0))],
            "bad_frame",
        ),
        (vec![frame(Kind::Credit, 0, 1, 0, &[0; 15])], "bad_frame"),
        (vec![frame(Kind::Credit, 0, 1, 0, &[0; 17])], "oversize"),
    ] {
        let mut pair = Pair::with_subject(Limits::default());
        pair.dialer.send(1, b"x").unwrap();
        let error = pair.dialer.read(pair.now, &credits.concat()).unwrap_err();
        assert_eq!(error.reason(), reason);
    }
}

#[test]
fn w_25_requests_beyond_the_outstanding_limit_are_refused_until_one_completes() {
    let mut pair = Pair::with_subject(minimum_limits());
    for token in 0..64 {
        pair.request(b"x", 0, token).unwrap();
    }
    assert_eq!(pair.request(b"x", 0, 64), Err(SendError::NoCredit));
    pair.exchange();
    let Event::Request { id, .. } = pair.acceptor.take_events()[0] else {
        panic!()
    };
    pair.acceptor
        .connection
        .fault(id, FaultCode::NoHandler, Retry::NotStarted, "")
        .unwrap();
    pair.exchange();
    let events = pair.dialer.take_events();
    assert_eq!((events.len(), &events[1]), (2, &Event::RequestCredit));
    assert!(pair.request(b"x", 0, 64).is_ok());
}

#[test]
fn w_25_requests_on_one_subject_may_use_half_of_the_byte_budget_that_others_have_left() {
    // The first subject may use half of the 2.56 MiB that the byte budget allows for bulk requests,
    // and each further subject half of what is left.
    let mut pair = Pair::with_subject(minimum_limits());
    let accepted =
        [1, 2, 3].map(|subject| request_until_refused(&mut pair, subject, &pattern(65_536)));
    assert_eq!(accepted, [20, 10, 5]);
}

#[test]
fn w_25_one_subject_cannot_use_up_the_connections_limit_on_outstanding_requests() {
    let mut pair = Pair::with_subject(Limits::default());
    let accepted: Vec<usize> = (1..=9)
        .map(|subject| request_until_refused(&mut pair, subject, b"x"))
        .collect();
    assert_eq!(accepted, [1_024, 1_024, 1_024, 512, 256, 128, 64, 32, 16]);
}

#[test]
fn one_client_of_a_gateway_cannot_use_up_the_limit_on_outstanding_forwarded_requests() {
    let mut pair = Pair::new(Limits::default());
    let mut forward = |caller, subject| forward_until_refused(&mut pair, caller, subject, b"x");
    let same = [1, 2, 3, 4].map(|caller| forward(caller, 1).0);
    assert_eq!(same, [1_024, 512, 256, 128]);
    let others = [2, 3, 4, 5].map(|subject| forward(1, subject).0);
    assert!(others[0] > 100 && others[3] > 0, "{others:?}");
    let all = (6..).find(|subject| forward(1, *subject).0 == 0);
    assert_eq!(forward(1, all.unwrap() + 1), (0, SendError::NoShare));
    assert!(forward(5, 1).0 > 0 && forward(5, 2).0 > 0);
}

#[test]
fn a_few_clients_of_a_gateway_cannot_use_up_the_byte_budget_for_forwarded_requests() {
    let mut pair = Pair::new(Limits::default());
    for caller in 1..4 {
        for subject in 1..50 {
            while forward_until_refused(&mut pair, caller, subject, &pattern(10_000)).0 > 0 {
                pair.exchange();
            }
        }
    }
    assert!(forward_until_refused(&mut pair, 4, 1, &pattern(1 << 20)).0 > 0);
    // A single client on a single subject may use a third of the 3 MiB budget for requests: 16
    // requests of 64 KiB.
    let mut pair = Pair::with_subject(minimum_limits());
    assert_eq!(
        forward_until_refused(&mut pair, 1, 1, &pattern(65_536)).0,
        16
    );
}

/// A reply to a cancelled request causes no `Reply` event, but it still frees flow-control credit,
/// so a blocked caller must get a `RequestCredit` event.
#[test]
fn a_late_reply_to_a_cancelled_request_wakes_a_blocked_caller() {
    let mut pair = Pair::new(minimum_limits());
    assert_eq!(
        forward_until_refused(&mut pair, 1, 1, b"x"),
        (64, SendError::NoCredit)
    );
    pair.exchange();
    assert_eq!(pair.dialer.take_events(), []);
    pair.dialer.connection.cancel_all(pair.now);
    let requests = pair.acceptor.take_events();
    let Some(Event::Request { id, .. }) = requests.last() else {
        panic!("{requests:?}")
    };
    let reply = Body::Borrowed(b"late");
    pair.acceptor.connection.reply(*id, reply).unwrap();
    pair.exchange();
    assert!(pair.dialer.take_events().contains(&Event::RequestCredit));
    assert_eq!(
        forward_until_refused(&mut pair, 1, 1, b"x"),
        (1, SendError::NoCredit)
    );
    assert!(pair.dialer.connection.poll_timeout() > Some(pair.now));
}

/// A BLOCKED frame cannot help a caller that is at its limit of outstanding requests. Sending one
/// anyway would make the peer send CREDIT for each message that it consumes, and each CREDIT would
/// cause a futile retry.
#[test]
fn w_32_a_caller_at_its_limit_of_outstanding_requests_does_not_ask_the_peer_for_credit() {
    let mut pair = Pair::with_subject(minimum_limits());
    pair.dialer.send(1, b"not consumed").unwrap();
    assert_eq!(forward_until_refused(&mut pair, 1, 1, b"x").0, 64);
    pair.exchange();
    assert_eq!(forward_until_refused(&mut pair, 1, 1, b"x").0, 0);
    assert_eq!(pair.dialer.write(pair.now), []);
}

#[test]
fn w_25_a_peer_that_exceeds_the_request_window_is_disconnected() {
    let request = |count: u64, slot: u64, bytes: usize| {
        frame(
            Kind::Request,
            LAST,
            1,
            count << 16 | slot,
            &vec![0; 4 + bytes],
        )
    };
    let all: Vec<u8> = (0..256)
        .flat_map(|slot| request(slot + 1, slot, 0))
        .collect();
    for slot in [256, 255, 0] {
        let mut end = connected_with_subject(minimum_limits());
        end.read(Time::ZERO, &all).unwrap();
        let error = end.read(Time::ZERO, &request(257, slot, 0)).unwrap_err();
        assert_eq!(error.reason(), "over_window", "slot {slot}");
    }
    // The 3 MiB budget would hold 48 requests of 64 KiB, but each counts as 256 bytes more than its
    // payload. `rest` is the largest payload that the 48th can have.
    let rest = 65_536 - 48 * 256;
    for (bytes, accepted) in [(rest - 1, true), (rest, true), (rest + 1, false)] {
        let mut end = connected_with_subject(minimum_limits());
        let most: Vec<u8> = (0..47)
            .flat_map(|slot| request(slot + 1, slot, 65_536))
            .collect();
        end.read(Time::ZERO, &most).unwrap();
        assert_eq!(
            end.read(Time::ZERO, &request(48, 47, bytes)).is_ok(),
            accepted,
            "{bytes} bytes"
        );
    }
}

#[test]
fn w_60_one_way_messages_are_refused_at_the_send_buffers_high_water_mark() {
    let limits = Limits {
        output_bytes_high: 1_000,
        output_bytes_low: 500,
        ..Limits::default()
    };
    let mut pair = Pair::with_subject(limits);
    let (count, error) = send_until_refused(&mut pair, &pattern(84));
    assert_eq!((count, error), (10, SendError::WouldBlock));
    assert_eq!(send_until_refused(&mut pair, &pattern(84)).0, 0);
    pair.request(b"requests go on", 0, 1).unwrap();
    assert!(pair.dialer.connection.poll_timeout() > Some(Time::ZERO));
    pair.dialer.connection.poll_output(pair.now);
    pair.dialer.connection.consume_output();
    assert_eq!(pair.dialer.connection.poll_timeout(), Some(Time::ZERO));
    pair.dialer.timeout(pair.now).unwrap();
    assert_eq!(pair.dialer.event(), Event::SubjectCredit { subject: 1 });
    assert!(pair.dialer.connection.poll_timeout() > Some(Time::ZERO));
}

#[test]
fn w_60_requests_are_refused_at_four_times_the_send_buffers_high_water_mark() {
    let limits = Limits {
        output_bytes_high: 1_000,
        output_bytes_low: 500,
        ..Limits::default()
    };
    let mut pair = Pair::with_subject(limits);
    let mut sent = 0;
    while pair.request(&pattern(80), 0, sent).is_ok() {
        sent += 1;
    }
    assert_eq!(sent, 40);
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::RequestCredit);
}

#[test]
fn w_19_with_16_fragmented_requests_in_progress_another_must_wait_but_a_small_one_is_sent() {
    let mut pair = Pair::with_subject(Limits::default());
    let large = pattern(70_000);
    for token in 0..16 {
        pair.request(&large, 0, token).unwrap();
    }
    assert_eq!(pair.request(&large, 0, 16), Err(SendError::WouldBlock));
    pair.request(b"small ones pass", 0, 17).unwrap();
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::RequestCredit);
    assert_eq!(pair.acceptor.take_events().len(), 17);
    pair.request(&large, 0, 16).unwrap();
}
