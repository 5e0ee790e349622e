//! The ZT/1 handshake: the preface, HELLO, and what a dialer may send before the acceptor's HELLO.

use strum::VariantArray;
use ztransport_proto::error::Error;
use ztransport_proto::frame::{Kind, LAST, PREFACE};
use ztransport_proto::hello::{self, Hello};
use ztransport_proto::{Blame, Event, FaultCode, Limits, Reason, Role, SendError, State, Time};

use crate::support::{End, Pair, connected, frame, hello_frame, minimum_limits, settings};

/// The preface and HELLO of a dialer.
fn handshake() -> Vec<u8> {
    [
        PREFACE.to_vec(),
        hello_frame(&settings("a", Limits::default())),
    ]
    .concat()
}

fn acceptor() -> End {
    End::new(Role::Acceptor, settings("b", Limits::default()))
}

/// Asserts that the output is exactly one FAULT frame, and returns its code.
fn refusal(end: &mut End) -> u16 {
    let output = end.write(Time::ZERO);
    let length = u32::from_le_bytes(output[..4].try_into().unwrap()) as usize;
    assert_eq!((output[4], output.len()), (Kind::Fault as u8, 16 + length));
    u16::from_le_bytes([output[16], output[17]])
}

#[test]
fn w_1_the_first_wrong_byte_of_the_preface_closes_the_connection() {
    for at in 0..PREFACE.len() {
        let mut bytes = PREFACE;
        bytes[at] ^= 0x20;
        let mut end = acceptor();
        let error = end.read(Time::ZERO, &bytes[..=at]).unwrap_err();
        assert_eq!(error.reason(), "bad_preface", "byte {at}");
        assert_eq!(refusal(&mut end), FaultCode::Protocol.to_wire());
        assert_eq!(end.connection.state(), State::Closed);
    }
}

#[test]
fn w_2_the_handshake_exchanges_node_ids_and_limits() {
    let pair = Pair::new(Limits::default());
    let peer = pair.acceptor.connection.peer().unwrap();
    assert_eq!((&*peer.cluster, &*peer.node_id), ("orders", "a"));
    assert_eq!(pair.dialer.connection.peer().unwrap().node_id, "b");
    assert_eq!(pair.dialer.connection.state(), State::Open);
    assert_eq!(pair.dialer.connection.statistics().request_credit, 1_024);
}

#[test]
fn w_2_an_acceptor_sends_nothing_before_the_dialers_hello() {
    let mut end = acceptor();
    let bytes = handshake();
    end.read(Time::ZERO, &bytes[..bytes.len() - 1]).unwrap();
    assert!(end.write(Time::ZERO).is_empty());
    assert_eq!(end.connection.subject("log"), Err(SendError::Closed));
    end.read(Time::ZERO, &bytes[bytes.len() - 1..]).unwrap();
    assert_eq!(end.event(), Event::HandshakeComplete);
    assert_eq!(end.write(Time::ZERO)[4], Kind::Hello as u8);
    assert_eq!(end.connection.subject("log"), Ok(1));
}

#[test]
fn w_3_a_cluster_mismatch_is_reported_to_both_sides() {
    let mut pair = Pair::before_handshake(Limits::default(), Limits::default());
    let mut other = (*settings("b", Limits::default())).clone();
    other.cluster = "billing".into();
    pair.acceptor = End::new(Role::Acceptor, other.into());
    let there = pair.dialer.write(pair.now);
    let error = pair.acceptor.read(pair.now, &there).unwrap_err();
    assert_eq!(
        (error.reason(), error.blame()),
        ("wrong_cluster", Blame::Peer)
    );
    let back = pair.acceptor.write(pair.now);
    let error = pair.dialer.read(pair.now, &back).unwrap_err();
    assert_eq!(
        (error.reason(), error.code()),
        ("wrong_cluster", FaultCode::WrongCluster)
    );
    assert!(error.is_from_peer() && pair.dialer.write(pair.now).is_empty());
}

#[test]
fn w_3_a_dialer_refuses_an_acceptor_of_another_cluster() {
    let mut end = End::new(Role::Dialer, settings("a", Limits::default()));
    let mut other = (*settings("b", Limits::default())).clone();
    other.cluster = "billing".into();
    let error = end.read(Time::ZERO, &hello_frame(&other)).unwrap_err();
    assert_eq!(error.reason(), "wrong_cluster");
}

fn identity_error() -> Error {
    let detail = "the certificate does not match the node id";
    Error::new(Reason::IdentityNotAllowed, detail)
}

#[test]
fn w_57_an_acceptor_that_rejects_an_identity_sends_a_fault_instead_of_hello() {
    let mut pair = Pair::before_handshake(Limits::default(), Limits::default());
    let there = pair.dialer.write(pair.now);
    pair.acceptor.read(pair.now, &there).unwrap();
    pair.acceptor.connection.refuse(&identity_error());
    let back = pair.acceptor.write(pair.now);
    assert_eq!(back[4], Kind::Fault as u8);
    let error = pair.dialer.read(pair.now, &back).unwrap_err();
    assert_eq!(
        (error.reason(), error.code()),
        ("identity_not_allowed", FaultCode::NotAuthorized)
    );
    assert!(error.is_from_peer() && pair.dialer.connection.peer().is_none());
}

#[test]
fn w_57_a_dialer_can_reject_the_acceptors_identity() {
    let mut pair = Pair::before_handshake(Limits::default(), Limits::default());
    let there = pair.dialer.write(pair.now);
    pair.acceptor.read(pair.now, &there).unwrap();
    let back = pair.acceptor.write(pair.now);
    pair.dialer.read(pair.now, &back).unwrap();
    pair.dialer.connection.refuse(&identity_error());
    let there = pair.dialer.write(pair.now);
    let error = pair.acceptor.read(pair.now, &there).unwrap_err();
    assert_eq!(error.reason(), "identity_not_allowed");
}

/// A dialer whose HELLO is late must see a timeout, not a protocol violation.
#[test]
fn w_46_the_acceptors_hello_timeout_is_reported_to_the_dialer() {
    let mut pair = Pair::before_handshake(Limits::default(), Limits::default());
    let there = pair.dialer.write(pair.now);
    let late = Time::ZERO.after_millis(Limits::default().hello_timeout_ms.into());
    let mut events = Vec::new();
    let found = pair.acceptor.connection.handle_timeout(late, &mut events);
    assert_eq!(found.unwrap_err().reason(), "no_hello");
    let back = pair.acceptor.write(late);
    let error = pair.dialer.read(pair.now, &back).unwrap_err();
    assert_eq!(
        (error.reason(), error.code(), error.is_from_peer()),
        ("no_hello", FaultCode::DeadlineExceeded, true)
    );
    assert!(!there.is_empty() && pair.dialer.write(pair.now).is_empty());
}

/// After the handshake, a fault with `DeadlineExceeded` cannot mean the HELLO timeout.
#[test]
fn w_46_a_timeout_fault_after_the_handshake_is_reported_as_peer_fault() {
    let mut pair = Pair::new(Limits::default());
    let error = Error::new(Reason::Silent, "liveness timeout");
    pair.acceptor.connection.refuse(&error);
    let back = pair.acceptor.write(pair.now);
    let error = pair.dialer.read(pair.now, &back).unwrap_err();
    assert_eq!(error.reason(), "peer_fault");
}

fn field(tag: u16, value: &[u8]) -> Vec<u8> {
    let length = (value.len() as u16).to_le_bytes();
    [&tag.to_le_bytes()[..], &length, value].concat()
}

fn required() -> Vec<u8> {
    [field(1, &[1, 0, 1, 0]), field(2, b"orders"), field(3, b"a")].concat()
}

fn decoded(more: &[u8]) -> Result<Hello, &'static str> {
    Hello::decode(&[&required()[..], more].concat()).map_err(|error| error.reason())
}

#[test]
fn w_9_a_hello_frame_keeps_its_identity_and_limits_through_encoding_and_decoding() {
    let settings = settings("a", Limits::default());
    let hello = Hello::decode(&hello::encode(&settings)).unwrap();
    assert_eq!(
        (&hello.cluster, &hello.node_id),
        (&settings.cluster, &settings.node_id)
    );
    assert_eq!(
        hello.request_window_count,
        settings.limits.request_window_count
    );
    assert_eq!(hello.subject_window(), settings.limits.subject_window());
    assert_eq!(hello.stream_window(), settings.limits.stream_window());
    assert_eq!(hello.shares(), settings.limits.shares());
    assert_eq!(
        hello.liveness_timeout_ms,
        settings.limits.liveness_timeout_ms
    );
}

#[test]
fn w_9_unknown_hello_fields_are_skipped_but_fields_out_of_tag_order_are_refused() {
    assert!(decoded(&field(999, b"new")).is_ok());
    let ascending = [
        field(11, &5_000_u32.to_le_bytes()),
        field(99, b"x"),
        field(999, b""),
    ];
    assert_eq!(
        decoded(&ascending.concat()).map(|hello| hello.liveness_timeout_ms),
        Ok(5_000)
    );
    assert_eq!(decoded(&field(3, b"a")), Err("bad_hello"));
    assert_eq!(decoded(&field(2, b"orders")), Err("bad_hello"));
    assert_eq!(
        Hello::decode(&field(0, b"")).map_err(|error| error.reason()),
        Err("bad_hello")
    );
}

#[test]
fn w_100_hello_carries_an_instance_number_of_eight_bytes_or_none() {
    let without = settings("a", Limits::default());
    let with = ztransport_proto::Settings {
        instance: u64::MAX - 1,
        ..(*without).clone()
    };
    let instance = |settings| Hello::decode(&hello::encode(settings)).unwrap().instance;
    assert_eq!((instance(&with), instance(&without)), (u64::MAX - 1, 0));
    let appended = [
        hello::encode(&without),
        field(14, &with.instance.to_le_bytes()),
    ];
    assert_eq!(hello::encode(&with), appended.concat());
    for length in [7, 9] {
        assert_eq!(decoded(&field(14, &vec![1; length])), Err("bad_hello"));
    }
}

#[test]
fn w_9_hello_truncated_inside_a_field_is_refused() {
    let body = hello::encode(&settings("a", minimum_limits()));
    let ends: Vec<usize> = (0..body.len())
        .filter(|end| Hello::decode(&body[..*end]).is_ok())
        .collect();
    // A HELLO that is truncated between two fields, after the required ones, is still valid.
    // Compute those offsets: they must be the only ones at which decoding succeeded.
    let mut expected = Vec::new();
    let mut at = 0;
    while at < body.len() {
        if at >= required().len() {
            expected.push(at);
        }
        at += 4 + usize::from(u16::from_le_bytes([body[at + 2], body[at + 3]]));
    }
    assert_eq!(ends, expected);
}

#[test]
fn w_9_hello_is_limited_to_4096_bytes_and_an_address_to_255() {
    let base = required().len() + 4;
    for (bytes, accepted) in [(4_095, true), (4_096, true), (4_097, false)] {
        let result = decoded(&field(999, &vec![0; bytes - base]));
        assert_eq!(result.is_ok(), accepted, "{bytes} bytes");
    }
    for (bytes, accepted) in [(254, true), (255, true), (256, false)] {
        let result = decoded(&field(4, &vec![b'x'; bytes]));
        assert_eq!(result.is_ok(), accepted, "an address of {bytes} bytes");
    }
}

#[test]
fn w_9_hello_allows_up_to_16_roles_of_1_to_64_bytes() {
    for (count, bytes, accepted) in [
        (0, 1, true),
        (15, 64, true),
        (16, 64, true),
        (17, 64, false),
        (1, 63, true),
        (1, 65, false),
        (1, 0, false),
    ] {
        let role = [vec![bytes as u8], vec![b'r'; bytes]].concat();
        let result = decoded(&field(13, &role.repeat(count)));
        assert_eq!(result.is_ok(), accepted, "{count} of {bytes} bytes");
        let mut settings = (*settings("a", Limits::default())).clone();
        settings.roles = vec!["r".repeat(bytes); count];
        if accepted {
            let hello = Hello::decode(&hello::encode(&settings)).unwrap();
            assert_eq!(hello.roles, settings.roles);
        }
        assert_eq!(hello::are_valid_roles(&settings.roles), accepted);
    }
    assert!(decoded(&field(13, b"\x02r")).is_err() && decoded(&field(13, b"\x01\xff")).is_err());
}

#[test]
fn w_10_a_version_mismatch_is_reported_to_both_sides() {
    let mut newer = hello_frame(&settings("a", Limits::default()));
    // Make the HELLO offer only version 2. Its version range is at offset 20, after the frame
    // header and the first field's tag and length.
    newer[20..24].copy_from_slice(&[2, 0, 2, 0]);
    let mut end = acceptor();
    let error = end.read(Time::ZERO, &[&PREFACE[..], &newer].concat());
    assert_eq!(error.unwrap_err().reason(), "bad_version");
    let mut dialer = End::new(Role::Dialer, settings("a", Limits::default()));
    let output = end.write(Time::ZERO);
    let error = dialer.read(Time::ZERO, &output).unwrap_err();
    assert_eq!(
        (error.reason(), error.code(), error.is_from_peer()),
        ("bad_version", FaultCode::VersionRefused, true)
    );
}

#[test]
fn w_10_the_peers_version_range_must_include_ours() {
    for (min, max, result) in [
        (1, 1, Ok(())),
        (0, 1, Ok(())),
        (1, 9, Ok(())),
        (2, 2, Err("bad_version")),
        (2, 1, Err("bad_version")),
        (0, 0, Err("bad_hello")),
    ] {
        let body = [
            field(1, &[min, 0, max, 0]),
            field(2, b"orders"),
            field(3, b"a"),
        ]
        .concat();
        let decoded = Hello::decode(&body)
            .map(|_| ())
            .map_err(|error| error.reason());
        assert_eq!(decoded, result, "{min} to {max}");
    }
}

#[test]
fn w_11_hello_with_a_limit_below_its_minimum_is_refused() {
    let four = u32::to_le_bytes;
    let eight = u64::to_le_bytes;
    let two = |most: u32, count: u32| [four(most), four(count)].concat();
    let cases = [
        (5, four(65_536).to_vec(), four(65_535).to_vec()),
        (6, four(64).to_vec(), four(63).to_vec()),
        (7, two(16, 256), two(15, 256)),
        (7, two(16, 256), two(16, 255)),
        (8, two(4, 64), two(3, 64)),
        (9, eight(4 << 20).to_vec(), eight((4 << 20) - 1).to_vec()),
        (10, four(1_024).to_vec(), four(1_023).to_vec()),
        (11, four(100).to_vec(), four(99).to_vec()),
    ];
    for (tag, least, less) in cases {
        assert!(decoded(&field(tag, &least)).is_ok(), "tag {tag}");
        assert_eq!(decoded(&field(tag, &less)), Err("bad_hello"), "tag {tag}");
    }
}

#[test]
fn w_12_a_dialer_may_send_up_to_64_requests_before_the_peers_hello_arrives() {
    let mut pair = Pair::before_handshake(Limits::default(), Limits::default());
    assert_eq!(pair.dialer.connection.subject("log"), Ok(1));
    for (count, accepted) in [(63, true), (64, true), (65, false)] {
        let sent = pair.dialer.connection.statistics().requests_in_flight;
        for token in sent..count - 1 {
            pair.request(b"x", 0, token).unwrap();
        }
        assert_eq!(
            pair.request(b"x", 0, count).is_ok(),
            accepted,
            "request {count}"
        );
    }
    pair.exchange();
    assert_eq!(pair.acceptor.events.len(), 2 + 64);
    assert_eq!(
        pair.dialer.take_events(),
        [Event::HandshakeComplete, Event::RequestCredit]
    );
    assert!(pair.request(b"x", 0, 65).is_ok());
}

#[test]
fn w_12_frames_before_hello_close_the_connection() {
    for &kind in Kind::VARIANTS {
        for role in [Role::Dialer, Role::Acceptor] {
            let mut end = End::new(role, settings("x", Limits::default()));
            if role == Role::Acceptor {
                end.read(Time::ZERO, &PREFACE).unwrap();
            }
            let bytes = frame(kind, 0, 0, 0, &[7, 0, 0]);
            let reason = end.read(Time::ZERO, &bytes).unwrap_err().reason();
            match kind {
                Kind::Hello => assert_eq!(reason, "bad_hello"),
                Kind::Fault if role == Role::Dialer => assert_eq!(reason, "peer_fault"),
                _ => assert_eq!(reason, "wrong_state", "{role:?} {kind:?}"),
            }
        }
    }
}

#[test]
fn w_13_a_second_hello_ends_the_connection() {
    for role in [Role::Dialer, Role::Acceptor] {
        let mut end = connected(role, Limits::default());
        let again = hello_frame(&settings("remote", Limits::default()));
        assert_eq!(
            end.read(Time::ZERO, &again).unwrap_err().reason(),
            "wrong_state"
        );
    }
}

#[test]
fn w_44_calls_sent_before_the_caller_received_goaway_are_still_served() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.request(b"running", 0, 1).unwrap();
    pair.exchange();
    let Event::Request { id, .. } = pair.acceptor.event() else {
        panic!()
    };
    pair.acceptor
        .connection
        .goaway(FaultCode::ShuttingDown, "rolling restart");
    pair.request(b"crossed it", 0, 2).unwrap();
    let body = ztransport_proto::Body::Borrowed;
    let (dialer, now) = (&mut pair.dialer.connection, pair.now);
    let stream = dialer.open_stream(now, 1, body(b""), &[]).unwrap();
    dialer.stream_finish(stream).unwrap();
    pair.exchange();
    let arrived = pair.acceptor.take_events();
    let Event::Request { id: crossed, .. } = arrived[0] else {
        panic!()
    };
    assert!(matches!(arrived[1], Event::StreamOpened { id, .. } if id == stream));
    let events = pair.dialer.take_events();
    let is_goaway = |event: &Event| matches!(event, Event::GoAway { code, .. } if *code == FaultCode::ShuttingDown);
    assert!(events.len() == 1 && is_goaway(&events[0]), "{events:?}");
    assert_eq!(pair.request(b"refused", 0, 3), Err(SendError::GoingAway));
    assert_eq!(pair.dialer.send(1, b"refused"), Err(SendError::GoingAway));
    let closing = &mut pair.acceptor.connection;
    closing.reply(id, body(b"done")).unwrap();
    closing.reply(crossed, body(b"done")).unwrap();
    assert!(!closing.is_drained());
    closing.stream_finish(stream).unwrap();
    pair.exchange();
    let events = pair.dialer.take_events();
    assert!(matches!(events[0], Event::Reply { token: 1, .. }));
    assert!(matches!(events[1], Event::Reply { token: 2, .. }));
    assert!(pair.acceptor.connection.is_drained() && pair.dialer.connection.is_drained());
    assert_eq!(pair.acceptor.connection.state(), State::Draining);
}

#[test]
fn w_44_goaway_during_the_handshake_is_sent_after_hello() {
    let mut end = acceptor();
    end.connection.goaway(FaultCode::ShuttingDown, "");
    assert!(end.write(Time::ZERO).is_empty());
    end.read(Time::ZERO, &handshake()).unwrap();
    let output = end.write(Time::ZERO);
    let second = 16 + u32::from_le_bytes(output[..4].try_into().unwrap()) as usize;
    assert_eq!(
        (output[4], output[second + 4]),
        (Kind::Hello as u8, Kind::GoAway as u8)
    );
}

#[test]
fn w_45_a_connection_ignores_all_input_after_a_protocol_error() {
    let mut end = connected(Role::Acceptor, Limits::default());
    end.read(Time::ZERO, &frame(Kind::Hello, 0, 0, 0, b""))
        .unwrap_err();
    end.write(Time::ZERO);
    end.read(Time::ZERO, &frame(Kind::Ping, 0, 0, 0, &[0; 8]))
        .unwrap();
    end.read(Time::ZERO, &frame(Kind::Send, LAST, 1, 0, b"x"))
        .unwrap();
    assert!(end.write(Time::ZERO).is_empty() && end.events.is_empty());
    assert_eq!(end.connection.poll_timeout(), None);
    assert_eq!(end.connection.subject("log"), Err(SendError::Closed));
}
