//! Tests Zeebe's protocol (clauses W-70 to W-86) through `Codec`, the interface that the engine
//! uses.

use ztransport_proto::zeebe::Compression;
use ztransport_proto::{
    Body, Codec, Error, Event, FaultCode, Limits, Protocols, Reason, Retry, Role, SendError,
    Settings, State, Time,
};

const EVENTS_MAX: usize = 1_000;
const HANDSHAKE: [u8; 6] = [0xeb, 0x6e, 0xec, 0x8a, 0, 2];
/// The advertised address `a:1`, as a Zeebe peer encodes it before its first frame.
const ADDRESS: [u8; 7] = [0, 1, b'a', 0, 0, 0, 1];

/// One side of a connection, and the events that it has produced with copies of their payloads.
struct Side {
    codec: Codec,
    now: Time,
    inbox: Vec<u8>,
    events: Vec<(Event, Vec<u8>)>,
}

fn settings(limits: Limits) -> Settings {
    Settings {
        cluster: "zeebe-cluster".into(),
        node_id: "node".into(),
        advertise: "b:2".into(),
        roles: Vec::new(),
        instance: 0,
        limits,
    }
}

fn without_heartbeats() -> Limits {
    Limits {
        zeebe_heartbeat_interval_ms: 0,
        ..Limits::default()
    }
}

impl Side {
    fn new(role: Role, protocols: Protocols, limits: Limits) -> Self {
        let codec = Codec::new(role, protocols, settings(limits).into(), Time::ZERO);
        Self {
            codec,
            now: Time::ZERO,
            inbox: Vec::new(),
            events: Vec::new(),
        }
    }

    fn dialer() -> Self {
        Self::new(
            Role::Dialer,
            Protocols::Zeebe(Compression::None),
            without_heartbeats(),
        )
    }

    /// Creates an acceptor that has received the dialer's handshake and address block.
    fn acceptor(limits: Limits) -> Self {
        let mut side = Self::new(Role::Acceptor, Protocols::Zeebe(Compression::None), limits);
        side.read(&[&HANDSHAKE[..], &ADDRESS].concat()).unwrap();
        assert_eq!(side.write(), HANDSHAKE);
        side.events.clear();
        side
    }

    fn read(&mut self, bytes: &[u8]) -> Result<(), Error> {
        self.inbox.extend_from_slice(bytes);
        let mut events = Vec::new();
        let used = self
            .codec
            .handle_input(self.now, &self.inbox, &mut events, EVENTS_MAX);
        for event in events {
            let bytes = match &event {
                Event::Request { payload, .. } | Event::Reply { payload, .. } => {
                    payload.as_slice(&self.inbox).to_vec()
                }
                Event::Fault { text, .. } => text.as_slice(&self.inbox).to_vec(),
                _ => Vec::new(),
            };
            self.events.push((event, bytes));
        }
        self.inbox
            .drain(..*used.as_ref().unwrap_or(&self.inbox.len()));
        used.map(drop)
    }

    fn write(&mut self) -> Vec<u8> {
        self.codec.confirm();
        let mut out = Vec::new();
        loop {
            let chunk = self.codec.poll_output(self.now);
            if chunk.is_empty() {
                return out;
            }
            out.extend_from_slice(chunk);
            self.codec.consume_output();
        }
    }

    fn at(&mut self, millis: u64) -> Result<Vec<Event>, Error> {
        self.now = Time::ZERO.after_millis(millis);
        let mut events = Vec::new();
        self.codec
            .handle_timeout(self.now, &mut events)
            .map(|()| events)
    }

    fn request(&mut self, token: u64, payload: &[u8]) -> Result<u64, SendError> {
        let subject = self.codec.subject("s")?;
        let body = Body::Borrowed(payload);
        self.codec
            .request(self.now, subject, body, None, &[], token)
    }

    fn requests(&self) -> Vec<u64> {
        let id = |(event, _): &(Event, Vec<u8>)| match event {
            Event::Request { id, .. } => Some(*id),
            _ => None,
        };
        self.events.iter().filter_map(id).collect()
    }
}

fn request(id: u8, payload: &[u8], subject: &str) -> Vec<u8> {
    let mut frame = vec![1, id];
    let mut length = payload.len();
    while length >= 0x80 {
        frame.push(length as u8 | 0x80);
        length >>= 7;
    }
    frame.push(length as u8);
    frame.extend_from_slice(payload);
    frame.extend_from_slice(&(subject.len() as u16).to_be_bytes());
    frame.extend_from_slice(subject.as_bytes());
    frame
}

/// Transfers bytes in both directions until neither side has output.
fn exchange(left: &mut Side, right: &mut Side) {
    loop {
        let (out, back) = (left.write(), right.write());
        if out.is_empty() && back.is_empty() {
            return;
        }
        right.read(&out).unwrap();
        left.read(&back).unwrap();
    }
}

fn pair(compression: Compression, limits: Limits) -> (Side, Side) {
    let protocols = Protocols::Zeebe(compression);
    let mut dialer = Side::new(Role::Dialer, protocols.clone(), limits.clone());
    let mut acceptor = Side::new(Role::Acceptor, protocols, limits);
    exchange(&mut dialer, &mut acceptor);
    (dialer, acceptor)
}

#[test]
fn w_70_a_listener_detects_zeebe_or_zt1_from_the_dialers_first_bytes() {
    let zt = *b"ZT/1\r\n\x1a\n";
    for (bytes, protocol) in [(&HANDSHAKE[..], "zeebe"), (&zt[..], "zt/1")] {
        for cut in 0..bytes.len() {
            let mut side = Side::new(
                Role::Acceptor,
                Protocols::Any(Some(Compression::None), None),
                without_heartbeats(),
            );
            side.read(&bytes[..cut]).unwrap();
            side.read(&bytes[cut..]).unwrap();
            assert_eq!(side.codec.protocol(), protocol, "cut at {cut}");
        }
    }
    let mut other = Side::new(
        Role::Acceptor,
        Protocols::Any(Some(Compression::None), None),
        without_heartbeats(),
    );
    let error = other.read(b"\xeb\x6e\xec\x8b").unwrap_err();
    assert_eq!(error.kind(), Reason::BadPreface);
    let mut closed = Side::new(Role::Acceptor, Protocols::Zt, without_heartbeats());
    assert_eq!(
        closed.read(&HANDSHAKE).unwrap_err().kind(),
        Reason::BadPreface
    );
}

#[test]
fn w_70_given_an_unknown_version_a_listener_replies_with_the_latest_and_a_dialer_fails() {
    for version in [0, 7, 0xffff_u16] {
        let mut side = Side::new(
            Role::Acceptor,
            Protocols::Zeebe(Compression::None),
            without_heartbeats(),
        );
        let [high, low] = version.to_be_bytes();
        side.read(&[0xeb, 0x6e, 0xec, 0x8a, high, low]).unwrap();
        assert_eq!(side.write(), HANDSHAKE);
        let mut dialer = Side::dialer();
        let reply = [0xeb, 0x6e, 0xec, 0x8a, high, low];
        assert_eq!(dialer.read(&reply).unwrap_err().kind(), Reason::BadVersion);
    }
}

#[test]
fn w_70_a_handshake_with_the_hash_of_another_cluster_name_is_a_wrong_cluster_error() {
    let mut dialer = Side::dialer();
    let error = dialer.read(&[0xeb, 0x6f]).unwrap_err();
    assert_eq!(
        (error.kind(), dialer.codec.state()),
        (Reason::WrongCluster, State::Closed)
    );
}

/// The handshake may be split across reads, and bytes that arrive together with it must not be
/// lost.
#[test]
fn w_72_splitting_the_input_does_not_change_requests_or_output() {
    let large = vec![7; 20_000];
    let all = [
        &HANDSHAKE[..],
        &ADDRESS,
        &request(1, b"one", "s"),
        &request(2, b"", "other"),
        &request(3, &large, "s"),
        &request(4, b"x", ""),
    ]
    .concat();
    let outcome = |cuts: &[usize]| {
        let mut side = Side::new(
            Role::Acceptor,
            Protocols::Any(Some(Compression::None), None),
            without_heartbeats(),
        );
        let mut from = 0;
        for cut in cuts.iter().copied().chain([all.len()]) {
            side.read(&all[from..cut]).unwrap();
            from = cut;
        }
        let bytes: Vec<_> = side.events.iter().map(|(_, bytes)| bytes.clone()).collect();
        (side.requests(), bytes, side.write())
    };
    let whole = outcome(&[]);
    assert_eq!(whole.0.len(), 3);
    for cut in (0..100).chain(all.len() - 40..all.len()) {
        assert_eq!(outcome(&[cut]), whole, "cut at {cut}");
    }
    let singles: Vec<usize> = (0..all.len()).collect();
    assert_eq!(outcome(&singles), whole);
}

#[test]
fn w_72_a_subject_with_invalid_utf_8_or_a_negative_length_is_an_error() {
    let mut side = Side::acceptor(without_heartbeats());
    let error = side.read(b"\x01\x01\x00\x00\x01\xff").unwrap_err();
    assert_eq!(error.kind(), Reason::BadSubject);
    let mut side = Side::acceptor(without_heartbeats());
    let error = side.read(b"\x01\x01\x00\xff\xff").unwrap_err();
    assert_eq!(error.kind(), Reason::BadFrame);
}

#[test]
fn w_74_only_the_dialer_sends_requests_and_only_the_listener_replies() {
    let mut acceptor = Side::acceptor(without_heartbeats());
    assert_eq!(acceptor.request(1, b""), unsupported());
    assert_eq!(
        acceptor.read(b"\x02\x01\x00\x00").unwrap_err().kind(),
        Reason::WrongState
    );
    let mut dialer = Side::dialer();
    let bytes = [&HANDSHAKE[..], &ADDRESS, &request(1, b"", "s")].concat();
    assert_eq!(dialer.read(&bytes).unwrap_err().kind(), Reason::WrongState);
}

fn unsupported() -> Result<u64, SendError> {
    let text = "an inbound Zeebe peer cannot be called: dial it to send requests";
    Err(SendError::Unsupported(text))
}

#[test]
fn w_74_requests_are_refused_before_the_handshake_completes() {
    let mut dialer = Side::dialer();
    assert_eq!(dialer.request(1, b""), Err(SendError::Closed));
    dialer.read(&HANDSHAKE).unwrap();
    assert_eq!(dialer.request(1, b""), Ok(1));
}

#[test]
fn w_74_streams_and_metadata_are_unsupported() {
    let (mut dialer, _) = pair(Compression::None, without_heartbeats());
    let subject = dialer.codec.subject("s").unwrap();
    let opened = dialer
        .codec
        .open_stream(Time::ZERO, subject, Body::Borrowed(b""), None, &[]);
    assert!(matches!(opened, Err(SendError::Unsupported(_))));
    let metadata = b"\x01\x01\x00kv";
    let sent = dialer.codec.send(subject, Body::Borrowed(b""), metadata);
    assert!(matches!(sent, Err(SendError::Unsupported(_))));
}

#[test]
fn w_75_fault_codes_map_to_zeebes_three_error_statuses() {
    for (code, text, status, expected) in [
        (FaultCode::NoHandler, "whatever", 1, "s"),
        (FaultCode::HandlerFailure, "why", 2, "why"),
        (FaultCode::Protocol, "how", 3, "how"),
        (FaultCode::Overloaded, "", 2, "overloaded"),
        (
            FaultCode::Rejected(0x1007),
            "no",
            2,
            "rejected with code 0x1007: no",
        ),
    ] {
        let mut side = Side::acceptor(without_heartbeats());
        side.read(&request(9, b"", "s")).unwrap();
        let id = side.requests()[0];
        side.codec.fault(id, code, Retry::NotStarted, text).unwrap();
        let out = side.write();
        assert_eq!((out[8], out[out.len() - 1]), (9, status), "{code}");
        assert_eq!(&out[10..out.len() - 1], expected.as_bytes());
    }
}

#[test]
fn w_75_a_no_handler_fault_is_retry_safe_for_the_caller_only_if_nothing_started() {
    for (sent, expected) in [
        (Retry::NotStarted, Retry::NotStarted),
        (Retry::Unknown, Retry::Failed),
        (Retry::Failed, Retry::Failed),
    ] {
        let (mut dialer, mut acceptor) = pair(Compression::None, without_heartbeats());
        dialer.request(1, b"").unwrap();
        exchange(&mut dialer, &mut acceptor);
        let id = acceptor.requests()[0];
        acceptor
            .codec
            .fault(id, FaultCode::NoHandler, sent, "")
            .unwrap();
        exchange(&mut dialer, &mut acceptor);
        let (event, _) = dialer.events.last().unwrap();
        assert!(
            matches!(event, Event::Fault { retry, .. } if *retry == expected),
            "{sent:?}: {event:?}"
        );
    }
}

#[test]
fn w_75_zeebes_error_statuses_map_to_fault_codes_and_to_whether_a_retry_is_safe() {
    for (status, code, retry) in [
        (1, FaultCode::NoHandler, Retry::NotStarted),
        (2, FaultCode::HandlerFailure, Retry::Failed),
        (3, FaultCode::Protocol, Retry::Unknown),
    ] {
        let mut dialer = Side::dialer();
        dialer.read(&[&HANDSHAKE[..], &ADDRESS].concat()).unwrap();
        dialer.request(5, b"").unwrap();
        dialer.read(&[2, 1, 1, b'x', status]).unwrap();
        let (event, _) = dialer.events.last().unwrap();
        assert!(
            matches!(event, Event::Fault { token: 5, code: c, retry: r, .. } if (*c, *r) == (code, retry)),
            "{event:?}"
        );
    }
    let mut dialer = Side::dialer();
    dialer.read(&[&HANDSHAKE[..], &ADDRESS].concat()).unwrap();
    dialer.request(5, b"").unwrap();
    assert_eq!(
        dialer.read(&[2, 1, 0, 4]).unwrap_err().kind(),
        Reason::BadFrame
    );
}

/// An oversized request is refused as soon as its length is read, and the next request is still
/// served.
#[test]
fn w_76_sender_and_receiver_enforce_the_message_size_limit() {
    let limit = 65_536;
    let limits = Limits {
        zeebe_message_bytes_max: limit as u32,
        ..without_heartbeats()
    };
    for (bytes, accepted) in [(limit - 1, true), (limit, true), (limit + 1, false)] {
        let mut side = Side::acceptor(limits.clone());
        side.read(&request(1, &vec![7; bytes], "s")).unwrap();
        side.read(&request(2, b"x", "s")).unwrap();
        assert_eq!(
            side.requests().len(),
            1 + usize::from(accepted),
            "{bytes} bytes"
        );
        let refused = String::from_utf8_lossy(&side.write()).contains("zeebe_message_bytes_max");
        assert_eq!(refused, !accepted);
        let (mut dialer, _) = pair(Compression::None, limits.clone());
        let result = dialer.request(1, &vec![7; bytes]);
        assert_eq!(result.is_ok(), accepted);
    }
}

#[test]
fn w_76_a_reply_that_is_too_long_fails_only_its_call() {
    let limits = Limits {
        zeebe_message_bytes_max: 65_536,
        ..without_heartbeats()
    };
    let (mut dialer, _) = pair(Compression::None, limits);
    dialer.request(1, b"").unwrap();
    dialer.request(2, b"").unwrap();
    let mut reply = ADDRESS.to_vec();
    reply.extend_from_slice(&[2, 1, 0x81, 0x80, 0x04]);
    reply.extend_from_slice(&vec![7; 65_537]);
    reply.extend_from_slice(&[0, 2, 2, 1, b'y', 0]);
    for piece in reply.chunks(10_000) {
        dialer.read(piece).unwrap();
    }
    let events = &dialer.events[dialer.events.len() - 2..];
    assert!(matches!(
        events[0].0,
        Event::Fault {
            token: 1,
            code: FaultCode::Limit,
            ..
        }
    ));
    assert_eq!((&events[1].0, &events[1].1[..]).1, b"y");
}

#[test]
fn w_76_requests_on_too_many_or_overlong_subjects_get_an_error_reply() {
    let limits = Limits {
        subjects_max: 16,
        ..without_heartbeats()
    };
    let mut side = Side::acceptor(limits);
    for number in 0..20 {
        side.read(&request(number, b"", &format!("subject {number}")))
            .unwrap();
    }
    side.read(&request(99, b"", &"x".repeat(256))).unwrap();
    assert_eq!(side.requests().len(), 16);
    let out = String::from_utf8_lossy(&side.write()).into_owned();
    assert_eq!(out.matches("subjects_max").count(), 4);
    assert!(out.ends_with(&format!("{}\u{1}", "x".repeat(256))));
}

#[test]
fn w_77_unmatched_replies_are_dropped_and_more_than_1000_close_the_connection() {
    let mut dialer = Side::dialer();
    dialer.read(&[&HANDSHAKE[..], &ADDRESS].concat()).unwrap();
    dialer.request(1, b"").unwrap();
    for count in 1..=1_001 {
        assert_eq!(
            dialer.read(b"\x02\x55\x00\x00").is_ok(),
            count <= 1_000,
            "reply {count}"
        );
    }
    assert_eq!(dialer.events.len(), 1);
    assert_eq!(dialer.codec.take_outstanding(), [(1, Retry::NotStarted)]);
}

#[test]
fn w_78_a_deadline_expires_only_its_own_request_and_late_replies_are_dropped() {
    let (mut dialer, _) = pair(Compression::None, without_heartbeats());
    let subject = dialer.codec.subject("s").unwrap();
    let deadline = Some(Time::ZERO.after_millis(5_000));
    let now = dialer.now;
    dialer
        .codec
        .request(now, subject, Body::Borrowed(b""), deadline, &[], 1)
        .unwrap();
    dialer.request(2, b"").unwrap();
    let cancelled = dialer.request(3, b"").unwrap();
    assert_eq!(dialer.codec.cancel(now, cancelled), Some(3));
    assert_eq!(dialer.at(4_999).unwrap(), []);
    assert_eq!(dialer.at(5_000).unwrap(), [Event::Expired { token: 1 }]);
    let events = dialer.events.len();
    dialer
        .read(
            &[
                &ADDRESS[..],
                b"\x02\x01\x00\x00\x02\x03\x00\x00\x02\x02\x00\x00",
            ]
            .concat(),
        )
        .unwrap();
    assert_eq!(dialer.events.len(), events + 1);
    let statistics = dialer.codec.statistics();
    assert_eq!((statistics.late_answers, statistics.ignored_ids), (2, 0));
}

#[test]
fn w_77_large_discarded_replies_count_as_late_or_against_the_limit_on_unknown_ids() {
    // A reply to id 1 with a payload of 32 KiB, which is oversize under the second limit.
    let reply = [&b"\x02\x01\x80\x80\x02"[..], &vec![0; 32_768], b"\x00"].concat();
    for zeebe_message_bytes_max in [65_536, 20_000] {
        let limits = Limits {
            zeebe_message_bytes_max,
            unknown_ids_max: 1,
            ..without_heartbeats()
        };
        let (mut dialer, _) = pair(Compression::None, limits);
        let id = dialer.request(7, b"").unwrap();
        assert_eq!(dialer.codec.cancel(dialer.now, id), Some(7));
        dialer.read(&ADDRESS).unwrap();
        for expected in [(1, 0), (1, 1)] {
            for part in reply.chunks(10_000) {
                dialer.read(part).unwrap();
            }
            let statistics = dialer.codec.statistics();
            assert_eq!((statistics.late_answers, statistics.ignored_ids), expected);
        }
        let error = dialer.read(&reply[..10_000]).unwrap_err();
        assert_eq!(error.reason(), "unknown_ids");
    }
}

#[test]
fn w_79_a_one_way_message_is_a_request_whose_reply_is_dropped() {
    let (mut dialer, mut acceptor) = pair(Compression::None, without_heartbeats());
    let subject = dialer.codec.subject("s").unwrap();
    dialer
        .codec
        .send(subject, Body::Borrowed(b"x"), &[])
        .unwrap();
    exchange(&mut dialer, &mut acceptor);
    let id = acceptor.requests()[0];
    acceptor.codec.reply(id, Body::Borrowed(b"")).unwrap();
    let events = dialer.events.len();
    exchange(&mut dialer, &mut acceptor);
    assert_eq!(
        (dialer.events.len(), dialer.codec.statistics().late_answers),
        (events, 1)
    );
}

#[test]
fn w_79_a_dialer_shutting_down_waits_for_proof_that_its_one_way_messages_were_read() {
    let (mut dialer, mut acceptor) = pair(Compression::None, without_heartbeats());
    let subject = dialer.codec.subject("s").unwrap();
    let sent = dialer.codec.send(subject, Body::Borrowed(b"x"), &[]);
    sent.unwrap();
    dialer.codec.goaway(FaultCode::ShuttingDown, "");
    let written = dialer.write();
    let is_known = |side: &Side| (side.codec.has_delivered(), side.codec.is_drained());
    assert_eq!(is_known(&dialer), (false, false));
    acceptor.read(&written).unwrap();
    assert_eq!(acceptor.requests().len(), 1, "the barrier is not delivered");
    exchange(&mut dialer, &mut acceptor);
    assert_eq!(is_known(&dialer), (true, true));
}

#[test]
fn w_79_the_refusal_of_a_one_way_message_precedes_the_proof_that_it_was_read() {
    let (mut dialer, mut acceptor) = pair(Compression::None, without_heartbeats());
    let subject = dialer.codec.subject("s").unwrap();
    let sent = dialer.codec.send(subject, Body::Borrowed(b"x"), &[]);
    sent.unwrap();
    dialer.codec.goaway(FaultCode::ShuttingDown, "");
    acceptor.read(&dialer.write()).unwrap();
    let (id, code) = (acceptor.requests()[0], FaultCode::Overloaded);
    let refused = acceptor.codec.fault(id, code, Retry::NotStarted, "");
    refused.unwrap();
    for byte in acceptor.write() {
        assert!(!dialer.codec.is_drained());
        dialer.read(&[byte]).unwrap();
    }
    assert!(dialer.codec.is_drained());
    assert_eq!(dialer.codec.statistics().unconfirmed, 1);
    assert_eq!(acceptor.codec.statistics().late_refusals, 0);
}

#[test]
fn w_79_a_listener_counts_what_it_refuses_after_the_proof_that_it_was_read() {
    let (mut dialer, mut acceptor) = pair(Compression::None, without_heartbeats());
    let subject = dialer.codec.subject("s").unwrap();
    for _ in 0..2 {
        let sent = dialer.codec.send(subject, Body::Borrowed(b"x"), &[]);
        sent.unwrap();
    }
    dialer.codec.goaway(FaultCode::ShuttingDown, "");
    exchange(&mut dialer, &mut acceptor);
    assert!(dialer.codec.is_drained());
    let retries = [Retry::NotStarted, Retry::Failed];
    for (id, retry) in acceptor.requests().into_iter().zip(retries) {
        let failed = acceptor.codec.fault(id, FaultCode::Overloaded, retry, "");
        failed.unwrap();
    }
    assert_eq!(acceptor.codec.statistics().late_refusals, 1);
}

/// Both running requests and unsent replies count against `request_window_count`, at which the
/// connection stops reading.
#[test]
fn w_80_reading_pauses_while_the_limit_on_pending_incoming_requests_is_reached() {
    let limits = Limits {
        request_window_count: 64,
        ..without_heartbeats()
    };
    let mut side = Side::acceptor(limits);
    for number in 0..70 {
        side.read(&request(number, b"x", "s")).unwrap();
    }
    assert_eq!((side.requests().len(), side.codec.is_full()), (64, true));
    let ids = side.requests();
    side.codec.reply(ids[0], Body::Borrowed(b"y")).unwrap();
    assert!(side.codec.is_full(), "the reply is unsent");
    side.write();
    assert!(!side.codec.is_full());
    side.read(&[]).unwrap();
    assert_eq!((side.requests().len(), side.codec.is_full()), (65, true));
    for id in &ids[1..] {
        side.codec.reply(*id, Body::Borrowed(b"")).unwrap();
    }
    side.write();
    side.read(&[]).unwrap();
    assert_eq!((side.requests().len(), side.codec.is_full()), (70, false));
}

#[test]
fn w_80_the_peer_does_not_time_out_while_reading_is_paused() {
    let limits = Limits {
        request_window_count: 64,
        ..without_heartbeats()
    };
    let mut side = Side::acceptor(limits);
    for number in 0..65 {
        side.read(&request(number, b"x", "s")).unwrap();
    }
    assert_eq!(side.codec.poll_timeout(), None);
    assert!(side.at(60_000).is_ok());
}

#[test]
fn w_81_reading_paused_by_unconsumed_one_way_messages_resumes_when_one_is_consumed() {
    let limits = Limits {
        connection_bytes_max: 4 << 20,
        zeebe_message_bytes_max: 65_536,
        message_bytes_max: 65_536,
        ..without_heartbeats()
    };
    let mut side = Side::acceptor(limits);
    for number in 0..19 {
        side.read(&request(number, &[7; 60_000], "s")).unwrap();
        for id in side.requests() {
            side.codec.treat_as_one_way(id);
        }
    }
    assert_eq!((side.requests().len(), side.codec.is_full()), (17, true));
    side.codec.release_subject(1, 1, 60_000);
    assert!(!side.codec.is_full());
    for (count, why) in [
        (18, "request 18 may be one-way and fill the window"),
        (19, "request 18 was not one-way"),
    ] {
        side.read(&[]).unwrap();
        assert_eq!(side.requests().len(), count, "{why}");
    }
    assert_eq!(side.write(), b"", "one-way messages get no reply");
}

#[test]
fn w_82_an_idle_connection_stays_open_until_its_heartbeats_stop() {
    let (mut dialer, mut acceptor) = pair(Compression::None, Limits::default());
    for millis in [5_000, 10_000, 15_000, 20_000] {
        dialer.at(millis).unwrap();
        acceptor.at(millis).unwrap();
        exchange(&mut dialer, &mut acceptor);
    }
    assert_eq!(dialer.codec.statistics().sent.pings, 4);
    assert_eq!(acceptor.codec.statistics().received.pings, 4);
    assert_eq!((dialer.events.len(), acceptor.events.len()), (1, 1));
    for millis in [25_000, 30_000] {
        dialer.at(millis).unwrap();
        assert!(
            !dialer.write().is_empty(),
            "an outstanding reply stops no heartbeat"
        );
    }
    assert_eq!(dialer.at(35_000).unwrap_err().kind(), Reason::Silent);
    assert_eq!(acceptor.at(35_000).unwrap_err().kind(), Reason::Silent);
}

#[test]
fn w_82_a_dialer_whose_messages_get_no_replies_stays_connected() {
    let (mut dialer, mut acceptor) = pair(Compression::None, Limits::default());
    let subject = dialer.codec.subject("log").unwrap();
    for second in 1..=40 {
        dialer.at(second * 1_000).unwrap();
        acceptor.at(second * 1_000).unwrap();
        let body = Body::Borrowed(b"line");
        dialer.codec.send(subject, body, &[]).unwrap();
        exchange(&mut dialer, &mut acceptor);
    }
}

#[test]
fn w_82_a_silent_peer_is_not_timed_out_unless_heartbeats_were_negotiated() {
    let mut dialer = Side::new(
        Role::Dialer,
        Protocols::Zeebe(Compression::None),
        Limits::default(),
    );
    dialer.read(&HANDSHAKE).unwrap();
    let offer = dialer.write();
    assert!(String::from_utf8_lossy(&offer).contains("internal-heartbeat-setup"));
    dialer
        .read(&[&ADDRESS[..], b"\x02\x01\x03abc\x01"].concat())
        .unwrap();
    assert_eq!(
        (dialer.events.len(), dialer.codec.poll_timeout()),
        (1, None)
    );
    let mut acceptor = Side::acceptor(Limits::default());
    assert_eq!(acceptor.codec.poll_timeout(), None);
    assert!(acceptor.at(1_000_000).is_ok());
}

#[test]
fn w_82_a_listener_may_send_unsolicited_heartbeats() {
    let protocols = Protocols::Zeebe(Compression::None);
    let mut dialer = Side::new(Role::Dialer, protocols, Limits::default());
    let beat = request(1, b"", "internal-heartbeat");
    dialer
        .read(&[&HANDSHAKE[..], &ADDRESS, &beat].concat())
        .unwrap();
    dialer.write();
    assert_eq!(dialer.codec.statistics().received.pings, 1);
    for millis in [5_000, 10_000] {
        dialer.at(millis).unwrap();
        assert!(dialer.write().ends_with(b"\x00\x12internal-heartbeat"));
    }
    assert!(dialer.at(14_999).is_ok());
    assert_eq!(dialer.write(), b"");
    assert_eq!(dialer.at(15_000).unwrap_err().kind(), Reason::Silent);
    for other in [
        request(1, b"x", "internal-heartbeat"),
        vec![1, 1, 0xff, 0xff, 0x7f],
    ] {
        let mut dialer = Side::dialer();
        let bytes = [&HANDSHAKE[..], &ADDRESS, &other].concat();
        assert_eq!(dialer.read(&bytes).unwrap_err().kind(), Reason::WrongState);
    }
}

#[test]
fn w_83_an_incomplete_handshake_times_out_after_two_seconds() {
    for protocols in [
        Protocols::Zeebe(Compression::None),
        Protocols::Any(Some(Compression::None), None),
    ] {
        let mut side = Side::new(Role::Acceptor, protocols, without_heartbeats());
        for (index, byte) in HANDSHAKE[..3].iter().enumerate() {
            side.now = Time::ZERO.after_millis(500 * index as u64);
            side.read(&[*byte]).unwrap();
        }
        assert!(side.at(1_999).is_ok());
        assert_eq!(side.at(2_000).unwrap_err().kind(), Reason::NoHello);
    }
}

#[test]
fn w_83_a_frame_below_the_minimum_rate_closes_the_connection() {
    let mut side = Side::acceptor(without_heartbeats());
    side.read(&request(1, &vec![7; 1 << 20], "s")[..30_000])
        .unwrap();
    assert!(side.at(9_950).is_ok());
    let error = side.at(10_000).unwrap_err();
    assert_eq!(error.kind(), Reason::SlowFrame);
    let mut side = Side::acceptor(without_heartbeats());
    side.read(&[1]).unwrap();
    assert_eq!(side.at(10_000).unwrap_err().kind(), Reason::SlowFrame);
}

#[test]
fn w_84_requests_and_replies_round_trip_with_compression() {
    for compression in [Compression::Gzip, Compression::Snappy] {
        let (mut dialer, mut acceptor) = pair(compression, Limits::default());
        let payload: Vec<u8> = (0..200_000_u32)
            .map(|n| (n.wrapping_mul(n) >> 7) as u8)
            .collect();
        for length in [0, 1, 200_000] {
            dialer.request(length as u64, &payload[..length]).unwrap();
            exchange(&mut dialer, &mut acceptor);
            let id = *acceptor.requests().last().unwrap();
            let got = acceptor.events.last().unwrap().1.clone();
            acceptor.codec.reply(id, Body::Borrowed(&got)).unwrap();
            exchange(&mut dialer, &mut acceptor);
            assert!(
                dialer.events.last().unwrap().1 == payload[..length],
                "{compression:?}"
            );
        }
    }
}

/// The input is a million replies to an unknown id, compressed to a few kilobytes.
#[test]
fn w_84_a_decompression_bomb_closes_the_connection() {
    use std::io::Write;
    let limits = Limits {
        unknown_ids_max: u32::MAX,
        zeebe_message_bytes_max: 65_536,
        ..without_heartbeats()
    };
    let mut dialer = Side::new(Role::Dialer, Protocols::Zeebe(Compression::Gzip), limits);
    let plain = [&ADDRESS[..], &[2, 0x55, 0, 0].repeat(1 << 20)].concat();
    let mut encoder = flate2::GzBuilder::new().write(Vec::new(), flate2::Compression::best());
    encoder.write_all(&plain).unwrap();
    let bomb = [&HANDSHAKE[..], &encoder.finish().unwrap()].concat();
    assert_eq!(dialer.read(&bomb).unwrap_err().kind(), Reason::Oversize);
    assert!(dialer.codec.statistics().ignored_ids < 1 << 18);
}

#[test]
fn w_85_end_of_input_inside_a_frame_is_a_truncation_error() {
    let frame = request(1, &[7; 20_000], "s");
    for cut in (0..=40).chain(frame.len() - 10..=frame.len()) {
        let mut side = Side::acceptor(without_heartbeats());
        side.read(&frame[..cut]).unwrap();
        let ended = side
            .codec
            .handle_end(side.now, side.inbox.len(), &mut Vec::new());
        let is_whole = cut == 0 || cut == frame.len();
        assert_eq!(
            ended.map_err(|error| error.kind()).err(),
            (!is_whole).then_some(Reason::Truncated),
            "cut at {cut}"
        );
        assert_eq!(side.requests().len(), usize::from(cut == frame.len()));
    }
}

#[test]
fn w_85_a_draining_listener_finishes_running_requests_and_declines_new_ones() {
    let mut side = Side::acceptor(without_heartbeats());
    side.read(&request(1, b"x", "s")).unwrap();
    side.codec.goaway(FaultCode::ShuttingDown, "bye");
    side.read(&request(2, b"x", "s")).unwrap();
    let id = side.requests()[0];
    assert_eq!((side.requests().len(), side.codec.is_drained()), (1, false));
    assert!(String::from_utf8_lossy(&side.write()).contains("shutting down"));
    side.codec.reply(id, Body::Borrowed(b"y")).unwrap();
    assert!(!side.codec.is_drained());
    assert!(side.write().ends_with(&[2, 1, 1, b'y', 0]));
    assert!(side.codec.is_drained() && !side.codec.has_goaway());
}
