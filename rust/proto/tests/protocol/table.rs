//! Tests which frame types, flags and header fields a connection accepts in each state.

use strum::VariantArray;
use ztransport_proto::frame::{CONTINUED, Kind, LAST, METADATA, PREFACE};
use ztransport_proto::table::{Phase, Verdict, decide};
use ztransport_proto::{Limits, Role, State, Time};

use crate::support::{End, connected, connected_with_subject, raw_frame, settings};

/// The expected action for a frame, written independently of the implementation's table.
fn expected(phase: Phase, kind: u8) -> Verdict {
    match (phase, kind) {
        (Phase::Closed, _) => Verdict::Discard,
        (_, 0 | 0x12..=0x7f) => Verdict::Unknown,
        (Phase::DialerHandshake, 0x01 | 0x05) | (Phase::AcceptorHandshake, 0x01) => Verdict::Accept,
        (Phase::DialerHandshake | Phase::AcceptorHandshake, _) | (_, 0x01) => Verdict::Refuse,
        (_, 0x80..) => Verdict::Skip,
        _ => Verdict::Accept,
    }
}

#[test]
fn w_7_the_state_table_has_the_expected_action_for_every_state_and_frame_type() {
    let phases = [
        Phase::DialerHandshake,
        Phase::AcceptorHandshake,
        Phase::Open,
        Phase::GoAwaySent,
        Phase::Closed,
    ];
    for phase in phases {
        for kind in 0..=u8::MAX {
            assert_eq!(
                decide(phase, kind),
                expected(phase, kind),
                "{phase:?} {kind:#04x}"
            );
        }
    }
}

/// All flag combinations that are valid for a frame type.
fn allowed_flags(kind: Kind) -> &'static [u8] {
    match kind {
        Kind::Request | Kind::Send => &[
            0,
            LAST,
            METADATA,
            LAST | METADATA,
            CONTINUED,
            LAST | CONTINUED,
        ],
        Kind::Reply | Kind::StreamData => &[0, LAST, CONTINUED, LAST | CONTINUED],
        Kind::StreamOpen => &[LAST, LAST | METADATA],
        Kind::StreamReset => &[0, ztransport_proto::frame::REFUSED],
        Kind::Confirm => &[0, LAST],
        _ => &[0],
    }
}

fn reason(end: &mut End, kind: u8, flags: u8) -> Option<&'static str> {
    let bytes = raw_frame(kind, flags, 1, 0x1_0001, &[0; 16]);
    let error = end.read(Time::ZERO, &bytes).err()?;
    assert_eq!(end.connection.state(), State::Closed);
    Some(error.reason())
}

#[test]
#[ignore = "slow; `make test-all` runs it"]
fn w_6_an_open_connection_rejects_every_invalid_type_and_flag_combination() {
    for kind in 0..=u8::MAX {
        for flags in 0..=u8::MAX {
            let mut end = connected_with_subject(Limits::default());
            let reason = reason(&mut end, kind, flags);
            let output = end.write(Time::ZERO);
            let at = format!("type {kind:#04x} flags {flags:#04x}");
            match (kind, Kind::from_wire(kind)) {
                (0x80.., _) => assert_eq!((reason, output.len()), (None, 0), "{at}"),
                (_, None) => assert_eq!(reason, Some("unknown_frame"), "{at}"),
                (_, Some(Kind::Hello)) => assert_eq!(reason, Some("wrong_state"), "{at}"),
                (_, Some(known)) if allowed_flags(known).contains(&flags) => {
                    assert!(
                        !matches!(reason, Some("bad_flags" | "unknown_frame")),
                        "{at}"
                    );
                }
                _ => assert_eq!(reason, Some("bad_flags"), "{at}"),
            }
            let reported = output
                .chunks(16)
                .any(|header| header[4..] == [5, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
            assert_eq!(
                reason.is_some(),
                reported,
                "{at}: a FAULT reports the error"
            );
        }
    }
}

#[test]
fn w_12_every_invalid_header_before_hello_fails_with_the_expected_reason() {
    for kind in 0..=u8::MAX {
        for flags in 0..=u8::MAX {
            let mut end = End::new(Role::Acceptor, settings("b", Limits::default()));
            end.read(Time::ZERO, &PREFACE).unwrap();
            let reason = reason(&mut end, kind, flags).unwrap();
            let expected = match kind {
                0 | 0x12..=0x7f => "unknown_frame",
                1 if flags != 0 => "bad_flags",
                1 => "bad_frame",
                _ => "wrong_state",
            };
            assert_eq!(reason, expected, "type {kind:#04x} flags {flags:#04x}");
        }
    }
}

#[test]
fn an_invalid_frame_header_is_refused_before_its_body_arrives() {
    for (kind, flags) in [(0x12, 0), (0x01, 0), (0x07, 0x80), (0x0d, 1), (0x06, 0)] {
        let mut end = connected(Role::Acceptor, Limits::default());
        let bytes = raw_frame(kind, flags, 1, 1, &[0; 64]);
        assert!(
            end.read(Time::ZERO, &bytes[..16]).is_err(),
            "type {kind:#04x}"
        );
    }
}

#[test]
fn w_5_subject_and_id_must_be_nonzero_exactly_where_the_frame_type_uses_them() {
    let set = |subject: u16, id: u64| [(0, 0), (subject, 0), (0, id), (subject, id)];
    let allowed = |kind: Kind| match kind {
        Kind::Hello | Kind::Ping | Kind::Pong | Kind::GoAway | Kind::Confirm | Kind::Blocked => {
            vec![(0, 0)]
        }
        Kind::Subject | Kind::Send => vec![(1, 0)],
        Kind::Request | Kind::StreamOpen => vec![(1, 9)],
        Kind::Fault => vec![(0, 0), (0, 9)],
        Kind::Credit => vec![(1, 0), (0, 9)],
        _ => vec![(0, 9)],
    };
    let mut pairs = 0;
    for kind in Kind::VARIANTS
        .iter()
        .copied()
        .filter(|kind| *kind != Kind::Hello)
    {
        for (subject, id) in set(1, 9) {
            let flags = if allowed_flags(kind).contains(&LAST) {
                LAST
            } else {
                0
            };
            let mut end = connected_with_subject(Limits::default());
            let bytes = raw_frame(kind as u8, flags, subject, id, &[]);
            let error = end.read(Time::ZERO, &bytes).err();
            let detail = error.as_ref().map_or("", |error| error.detail());
            let misplaced = detail.starts_with("a subject or id is set or missing");
            assert_eq!(
                misplaced,
                !allowed(kind).contains(&(subject, id)),
                "{kind:?} {subject} {id}"
            );
            pairs += 1;
        }
    }
    assert_eq!(pairs, 16 * 4);
}

#[test]
fn w_16_a_continuation_fragment_of_a_request_must_have_no_subject() {
    let mut end = connected_with_subject(Limits::default());
    let bytes = raw_frame(Kind::Request as u8, CONTINUED | LAST, 1, 9, &[0; 64]);
    assert_eq!(
        end.read(Time::ZERO, &bytes).unwrap_err().reason(),
        "bad_frame"
    );
}
