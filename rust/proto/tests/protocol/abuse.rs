//! Floods, forged ids and other misbehaviour of a peer must hit a limit. All time is virtual.

use ztransport_proto::frame::{Kind, LAST, credit_body, fault_body, reason_body};
use ztransport_proto::{Body, Event, FaultCode, Limits, Retry, Role, Time};

use crate::support::{
    End, Pair, connected_with_subject, frame, minimum_limits, pattern, raw_frame,
};

/// Feeds the connection `end` up to `count` inputs, which `bytes` builds from their index. Returns
/// how many it accepted, and the reason of the error that stopped it.
fn flood(end: &mut End, count: usize, bytes: impl Fn(usize) -> Vec<u8>) -> (usize, &'static str) {
    for index in 0..count {
        if let Err(error) = end.read(Time::ZERO, &bytes(index)) {
            return (index, error.reason());
        }
        end.events.clear();
        end.write(Time::ZERO);
    }
    (count, "no error")
}

fn request(count: u64, slot: u64) -> Vec<u8> {
    frame(Kind::Request, LAST, 1, count << 16 | slot, &[0; 5])
}

#[test]
fn w_56_replies_are_still_delivered_after_the_caller_half_closes() {
    let mut pair = Pair::with_subject(Limits::default());
    for token in 0..50 {
        pair.request(b"x", 0, token).unwrap();
    }
    pair.exchange();
    pair.acceptor.end(pair.now).unwrap();
    for event in pair.acceptor.take_events() {
        let Event::Request { id, .. } = event else {
            panic!("{event:?}")
        };
        assert!(!pair.acceptor.connection.is_drained());
        pair.acceptor
            .connection
            .reply(id, Body::Owned(pattern(100_000).into()))
            .unwrap();
    }
    let replies = pair.acceptor.write(pair.now);
    assert!(pair.acceptor.connection.is_drained());
    pair.dialer.read(pair.now, &replies).unwrap();
    assert_eq!(pair.dialer.take_events().len(), 50);
}

#[test]
fn w_50_a_burst_of_more_than_1000_control_frames_closes_the_connection() {
    let floods = [
        ("ping", frame(Kind::Ping, 0, 0, 0, &[0; 8]), 1_000),
        ("pong", frame(Kind::Pong, 0, 0, 0, &[0; 8]), 1_000),
        ("confirm", frame(Kind::Confirm, 0, 0, 0, &[0; 8]), 1_000),
        ("skippable", raw_frame(0x80, 0, 0, 0, b""), 1_000),
        (
            "credit",
            frame(Kind::Credit, 0, 1, 0, &credit_body(0, 0)),
            1_000,
        ),
        // One more CANCEL is tolerated than other frames: the peer may cancel the one request that
        // it has sent without that counting as flooding.
        ("cancel", frame(Kind::Cancel, 0, 0, 0x1_0000, b""), 1_001),
    ];
    for (name, bytes, accepted) in floods {
        let mut end = connected_with_subject(Limits::default());
        end.connection.subject("own").unwrap();
        end.read(Time::ZERO, &request(1, 0)).unwrap();
        let flooded = flood(&mut end, 1_000_000, |_| bytes.clone());
        assert_eq!(flooded, (accepted, "flood"), "{name}");
    }
}

#[test]
fn w_50_repeated_goaway_frames_count_as_a_flood() {
    let mut end = connected_with_subject(Limits::default());
    let goaway = |_| {
        frame(
            Kind::GoAway,
            0,
            0,
            0,
            &reason_body(FaultCode::ShuttingDown, ""),
        )
    };
    assert_eq!(flood(&mut end, 1_000_000, goaway), (1_001, "flood"));
}

#[test]
fn w_50_a_steady_100_pings_per_second_do_not_close_the_connection() {
    let mut end = connected_with_subject(Limits::default());
    let ping = frame(Kind::Ping, 0, 0, 0, &[0; 8]);
    for count in 0..10_000_u64 {
        end.read(Time::ZERO.after_millis(10 * count), &ping)
            .unwrap();
    }
}

#[test]
fn w_26_replies_with_forged_ids_complete_no_request() {
    let mut end = connected_with_subject(Limits::default());
    end.connection.subject("own").unwrap();
    let id = end
        .connection
        .request(Time::ZERO, 1, Body::Borrowed(b"x"), None, &[], 7)
        .unwrap();
    let forged = |index: usize| frame(Kind::Reply, LAST, 0, id + 1 + index as u64, b"forged");
    assert_eq!(flood(&mut end, 1_000_000, forged), (1_000, "unknown_ids"));
    assert_eq!(end.connection.take_outstanding(), [(7, Retry::Unknown)]);
}

#[test]
fn w_26_more_than_1000_faults_for_unknown_ids_close_the_connection() {
    let fault = fault_body(FaultCode::NoHandler, Retry::NotStarted, "");
    for (count, accepted) in [(999, true), (1_000, true), (1_001, false)] {
        let mut end = connected_with_subject(Limits::default());
        let forged = frame(Kind::Fault, 0, 0, 0x5_0000, &fault).repeat(count);
        assert_eq!(
            end.read(Time::ZERO, &forged).is_ok(),
            accepted,
            "{count} faults"
        );
        assert!(end.events.is_empty());
    }
}

#[test]
fn w_26_duplicate_replies_are_dropped_and_counted() {
    let mut pair = Pair::with_subject(Limits::default());
    let id = pair.request(b"x", 0, 1).unwrap();
    pair.exchange();
    let reply = frame(Kind::Reply, LAST, 0, id, b"answer");
    pair.dialer.read(pair.now, &reply.repeat(5)).unwrap();
    assert_eq!(pair.dialer.take_events().len(), 1);
    assert_eq!(pair.dialer.connection.statistics().ignored_ids, 4);
}

#[test]
fn w_26_a_reply_to_a_request_of_another_connection_is_dropped() {
    let mut one = Pair::with_subject(Limits::default());
    let mut two = Pair::with_subject(Limits::default());
    for token in 0..3 {
        two.request(b"x", 0, token).unwrap();
    }
    one.request(b"x", 0, 9).unwrap();
    two.exchange();
    let Event::Request { id, .. } = two.acceptor.take_events().pop().unwrap() else {
        panic!()
    };
    two.acceptor
        .connection
        .reply(id, Body::Borrowed(b"for two"))
        .unwrap();
    let stray = two.acceptor.write(two.now);
    one.dialer.read(one.now, &stray).unwrap();
    assert!(one.dialer.take_events().is_empty());
    assert_eq!(one.dialer.connection.statistics().ignored_ids, 1);
}

#[test]
fn w_26_requests_whose_ids_do_not_increase_are_dropped() {
    let mut end = connected_with_subject(Limits::default());
    end.read(Time::ZERO, &request(5, 0)).unwrap();
    end.events.clear();
    for (count, slot) in [(5, 0), (5, 1), (4, 2), (0, 3), (1, 4)] {
        end.read(Time::ZERO, &request(count, slot)).unwrap();
    }
    assert!(end.events.is_empty());
    assert_eq!(end.connection.statistics().ignored_ids, 5);
    assert_eq!(
        flood(&mut end, 1_000_000, |_| request(5, 1)),
        (995, "unknown_ids")
    );
}

#[test]
fn w_26_a_flood_of_frames_for_unknown_streams_closes_the_connection() {
    let kinds = [
        (Kind::StreamData, LAST),
        (Kind::StreamEnd, 0),
        (Kind::StreamReset, 0),
        (Kind::Credit, 0),
    ];
    for (kind, flags) in kinds {
        let mut end = connected_with_subject(Limits::default());
        let body = match kind {
            Kind::StreamReset => reason_body(FaultCode::Limit, ""),
            Kind::Credit => credit_body(0, 0).to_vec(),
            _ => Vec::new(),
        };
        let bytes = |_| frame(kind, flags, 0, 0x7_0001, &body);
        assert_eq!(
            flood(&mut end, 1_000_000, bytes),
            (1_000, "unknown_ids"),
            "{kind:?}"
        );
    }
}

#[test]
fn w_27_a_peer_that_never_reads_replies_is_disconnected_at_the_request_limit() {
    let mut end = connected_with_subject(Limits::default());
    let mut accepted = 0_u64;
    let reason = loop {
        let slot = accepted % 1_024;
        if let Err(error) = end.read(Time::ZERO, &request(accepted + 1, slot)) {
            break error.reason();
        }
        let Event::Request { id, .. } = end.event() else {
            panic!()
        };
        end.connection.reply(id, Body::Borrowed(&[0; 100])).unwrap();
        accepted += 1;
    };
    assert_eq!((accepted, reason), (1_024, "over_window"));
}

#[test]
fn w_27_a_request_stops_counting_against_flow_control_once_its_reply_is_sent() {
    let mut end = connected_with_subject(Limits::default());
    for count in 1..10_000 {
        end.read(Time::ZERO, &request(count, 0)).unwrap();
        let Event::Request { id, .. } = end.event() else {
            panic!()
        };
        end.connection.reply(id, Body::Borrowed(b"answer")).unwrap();
        end.write(Time::ZERO);
    }
}

#[test]
fn w_28_cancelled_requests_count_against_flow_control_until_their_handlers_end() {
    let mut end = connected_with_subject(minimum_limits());
    let mut live = 0;
    let mut reason = "";
    for count in 0..1_000_000_u64 {
        let id = (count + 1) << 16 | (count % 64);
        let bytes = [
            request(count + 1, count % 64),
            frame(Kind::Cancel, 0, 0, id, b""),
        ]
        .concat();
        if let Err(error) = end.read(Time::ZERO, &bytes) {
            reason = error.reason();
            break;
        }
        live += end
            .take_events()
            .iter()
            .filter(|event| matches!(event, Event::Request { .. }))
            .count();
        end.write(Time::ZERO);
    }
    assert_eq!((live, reason), (64, "over_window"));
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn w_28_a_peer_may_cancel_any_number_of_requests_if_each_handler_ends_promptly() {
    let mut end = connected_with_subject(minimum_limits());
    for count in 0..1_000_000_u64 {
        let id = (count + 1) << 16;
        let bytes = [request(count + 1, 0), frame(Kind::Cancel, 0, 0, id, b"")].concat();
        end.read(Time::ZERO, &bytes).unwrap();
        assert_eq!(end.take_events().len(), 2);
        end.connection
            .fault(id, FaultCode::Cancelled, Retry::Failed, "")
            .unwrap();
        end.write(Time::ZERO);
    }
    assert_eq!(end.connection.statistics().requests_running, 0);
}

#[test]
fn w_39_rapidly_opening_and_resetting_streams_closes_the_connection() {
    let mut end = connected_with_subject(minimum_limits());
    let open_and_reset = |index: usize| {
        let id = (index as u64 + 1) << 16 | 1;
        let open = frame(Kind::StreamOpen, LAST, 1, id, b"");
        [
            open,
            frame(
                Kind::StreamReset,
                0,
                0,
                id,
                &reason_body(FaultCode::Cancelled, ""),
            ),
        ]
        .concat()
    };
    assert_eq!(flood(&mut end, 1_000_000, open_and_reset), (1_004, "flood"));
}

#[test]
fn w_54_partially_received_requests_are_limited_by_the_connections_byte_budget() {
    let mut end = connected_with_subject(Limits::default());
    let begin = |index: usize| {
        let body = [&[0; 4][..], &(1_u32 << 20).to_le_bytes(), &[0; 4_096]].concat();
        frame(
            Kind::Request,
            0,
            1,
            (index as u64 + 1) << 16 | index as u64,
            &body,
        )
    };
    assert_eq!(flood(&mut end, 1_000, begin), (23, "over_window"));
    assert!(end.connection.statistics().assembly_bytes <= 24 << 20);
}

#[test]
fn w_52_a_stalled_fragmented_message_times_out_despite_other_traffic() {
    let mut end = connected_with_subject(Limits::default());
    let body = [&(1_u32 << 20).to_le_bytes()[..], &[0; 4_096]].concat();
    end.read(Time::ZERO, &frame(Kind::Send, 0, 1, 0, &body))
        .unwrap();
    // Complete messages on another subject do not extend the partial message's deadline.
    end.read(Time::ZERO, &frame(Kind::Subject, 0, 2, 0, b"other"))
        .unwrap();
    let other = frame(Kind::Send, LAST, 2, 0, b"x");
    let mut closed = None;
    for millis in (100..20_000).step_by(100) {
        let now = Time::ZERO.after_millis(millis);
        end.read(now, &other).unwrap();
        if let Err(error) = end.timeout(now) {
            closed = Some((millis, error.reason()));
            break;
        }
    }
    assert_eq!(closed, Some((10_000, "slow_frame")));
}

#[test]
fn control_characters_in_a_received_fault_are_escaped_in_the_error() {
    let mut end = crate::support::connected(Role::Dialer, Limits::default());
    let body = fault_body(FaultCode::Protocol, Retry::Failed, "a\nb\x1b[31m\u{202e}");
    let error = end
        .read(Time::ZERO, &frame(Kind::Fault, 0, 0, 0, &body))
        .unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("a\\nb") && !text.contains(['\n', '\x1b', '\u{202e}']),
        "{text}"
    );
}
