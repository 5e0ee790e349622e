//! The memory that a peer can make a connection hold is bounded: subject names, unread messages and
//! unread replies.

use ztransport_proto::frame::{Kind, LAST};
use ztransport_proto::{Body, Event, FaultCode, Limits, SendError, Time};

use crate::support::{Pair, connected_with_subject, frame, minimum_limits, pattern};

/// Sends a one-way message on a subject with this name.
fn send(pair: &mut Pair, name: &str, bytes: &[u8]) -> Result<(), SendError> {
    let number = pair.dialer.connection.subject(name).unwrap();
    pair.dialer.send(number, bytes)
}

fn request(pair: &mut Pair, name: &str, bytes: &[u8]) -> Result<u64, SendError> {
    let connection = &mut pair.dialer.connection;
    let number = connection.subject(name).unwrap();
    connection.request(pair.now, number, Body::Borrowed(bytes), None, &[], 0)
}

/// Makes the acceptor consume all messages and reply to all requests. Returns the subject and
/// payload size of each.
fn serve(pair: &mut Pair) -> Vec<(String, usize)> {
    let mut accepted = Vec::new();
    for event in pair.acceptor.take_events() {
        let connection = &mut pair.acceptor.connection;
        match event {
            Event::Send {
                subject, payload, ..
            } => {
                accepted.push((connection.peer_subject(subject).to_owned(), payload.len()));
                connection.release_subject(subject, 1, payload.len() as u64);
            }
            Event::Request {
                id,
                subject,
                payload,
                ..
            } => {
                accepted.push((connection.peer_subject(subject).to_owned(), payload.len()));
                connection.reply(id, Body::Borrowed(b"")).unwrap();
            }
            _ => {}
        }
    }
    accepted
}

/// The number of subject names that the acceptor holds in memory.
fn subject_keys(pair: &Pair) -> usize {
    let names = (1..).map(|key| pair.acceptor.connection.peer_subject(key));
    names.take_while(|name| !name.is_empty()).count()
}

#[test]
fn w_14_a_connection_carries_more_subjects_than_its_limit_by_reusing_their_numbers() {
    let mut pair = Pair::new(minimum_limits());
    let (mut sent, mut accepted) = (Vec::new(), Vec::new());
    for number in 1..2_000 {
        let name = format!("orders.{number}");
        if number % 3 == 0 {
            request(&mut pair, &name, &pattern(number)).unwrap();
        } else {
            while send(&mut pair, &name, &pattern(number)).is_err() {
                pair.exchange();
                accepted.extend(serve(&mut pair));
            }
        }
        sent.push((name, number));
        if number % 7 == 0 {
            pair.exchange();
            accepted.extend(serve(&mut pair));
        }
    }
    pair.exchange();
    accepted.extend(serve(&mut pair));
    assert_eq!(accepted, sent);
    assert!(subject_keys(&pair) < 64);
}

#[test]
fn w_14_reassigning_a_subject_number_with_unconsumed_messages_is_an_error() {
    let message = frame(Kind::Send, LAST, 1, 0, b"x");
    let rename = frame(Kind::Subject, 0, 1, 0, b"other");
    let mut end = connected_with_subject(Limits::default());
    end.read(Time::ZERO, &message).unwrap();
    end.connection.release_subject(1, 1, 1);
    end.connection.prepare_close();
    end.read(Time::ZERO, &rename).unwrap();
    end.read(Time::ZERO, &message).unwrap();
    let error = end.read(Time::ZERO, &rename).unwrap_err();
    assert_eq!(error.reason(), "bad_subject");
}

#[test]
fn w_14_subjects_with_unread_messages_cannot_take_the_subject_numbers_that_requests_need() {
    let mut pair = Pair::new(minimum_limits());
    let names = (0..).map(|number| format!("slow.{number}"));
    let sent = names.take_while(|name| send(&mut pair, name, b"x").is_ok());
    assert_eq!(sent.count(), 12);
    for number in 0..50 {
        request(&mut pair, &format!("quick.{number}"), b"x").unwrap();
    }
    pair.exchange();
    assert_eq!(serve(&mut pair).len(), 62);
    pair.exchange();
    let events = pair.dialer.take_events();
    assert!(
        events
            .iter()
            .any(|event| matches!(event, Event::SubjectCredit { .. }))
    );
    send(&mut pair, "slow.12", b"x").unwrap();
}

#[test]
fn w_14_a_message_refused_by_flow_control_does_not_announce_its_subject_to_the_peer() {
    let mut pair = Pair::new(minimum_limits());
    let names = |kind| (0..300).map(move |number| format!("{kind}.{number}"));
    let sent = names("order").filter(|name| send(&mut pair, name, b"x").is_ok());
    assert_eq!(sent.count(), 12);
    let requests = names("poll").filter(|name| request(&mut pair, name, b"x").is_ok());
    assert_eq!(requests.count(), 256);
    pair.exchange();
    pair.dialer.take_events();
    for name in names("other") {
        assert!(send(&mut pair, &name, b"x").is_err());
        assert!(request(&mut pair, &name, b"x").is_err());
    }
    assert_eq!(pair.dialer.write(pair.now), []);
    assert_eq!(pair.dialer.take_events(), []);
    assert_eq!(serve(&mut pair).len(), 268);
    pair.exchange();
    let events = pair.dialer.take_events();
    assert!(
        events.contains(&Event::RequestCredit)
            && events.contains(&Event::SubjectCredit { subject: 0 })
    );
}

#[test]
fn w_14_thousands_of_subjects_with_unread_messages_do_not_block_a_new_subject() {
    let mut pair = Pair::new(Limits::default());
    for number in 0..1_500 {
        request(&mut pair, &format!("done.{number}"), b"x").unwrap();
        pair.exchange();
        assert_eq!(serve(&mut pair).len(), 1);
    }
    let used = subject_keys(&pair);
    assert!(used <= 1_025, "{used} numbers for one name at a time");
    for number in 0..6_000 {
        send(&mut pair, &format!("orders.{number}"), b"x").unwrap();
    }
    send(&mut pair, "log", b"x").unwrap();
    request(&mut pair, "echo", b"x").unwrap();
    pair.exchange();
    assert_eq!(serve(&mut pair).len(), 6_002);
}

#[test]
fn w_32_flow_control_credit_is_sent_to_a_blocked_sender_without_batching() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.dialer.send(1, b"x").unwrap();
    pair.dialer.send(1, b"x").unwrap();
    let large = Body::Owned(pattern(1 << 20).into());
    let refused = pair.dialer.connection.send(1, large.clone(), &[]);
    assert_eq!(refused, Err(SendError::NoCredit));
    for _ in 0..2 {
        pair.exchange();
        assert!(pair.dialer.take_events().is_empty());
        pair.acceptor.connection.release_subject(1, 1, 1);
    }
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::SubjectCredit { subject: 1 });
    pair.dialer.connection.send(1, large, &[]).unwrap();
}

#[test]
fn w_32_flow_control_credit_is_no_longer_batched_after_goaway() {
    let mut pair = Pair::with_subject(Limits::default());
    for _ in 0..2 {
        pair.dialer.send(1, b"x").unwrap();
    }
    pair.exchange();
    pair.acceptor.connection.release_subject(1, 1, 1);
    assert_eq!(pair.acceptor.connection.output_bytes(), 0);
    let dialer = &mut pair.dialer.connection;
    dialer.goaway(FaultCode::ShuttingDown, "");
    pair.exchange();
    pair.acceptor.connection.release_subject(1, 1, 1);
    assert!(pair.acceptor.connection.output_bytes() > 0);
}

#[test]
fn w_54_stream_and_one_way_messages_count_against_the_same_connection_byte_limit() {
    let limits = Limits::default();
    let mut end = connected_with_subject(limits.clone());
    let mut refused = None;
    for number in 1..=1_000_u16 {
        let id = u64::from(number) << 16 | u64::from(number) << 1 | 1;
        let opening = frame(Kind::StreamOpen, LAST, 1, id, &pattern(60_000));
        let data = frame(Kind::StreamData, LAST, 0, id, &pattern(60_000));
        let subject = frame(Kind::Subject, 0, number + 1, 0, b"log");
        let message = frame(Kind::Send, LAST, number + 1, 0, &pattern(60_000));
        let all = [opening, data, subject, message].concat();
        refused = end.read(Time::ZERO, &all).err();
        let held = end.connection.statistics().held_bytes;
        assert!(held <= limits.connection_bytes_max / 2, "{held} bytes");
        if refused.is_some() {
            break;
        }
    }
    assert_eq!(refused.map(|error| error.reason()), Some("over_window"));
}

fn open_stream(pair: &mut Pair) -> u64 {
    let connection = &mut pair.dialer.connection;
    let subject = connection.subject("upload").unwrap();
    let opened = connection.open_stream(pair.now, subject, Body::Borrowed(b""), &[]);
    opened.unwrap()
}

/// Sends on a stream until it runs out of credit, and returns the number of bytes sent.
fn fill_stream(pair: &mut Pair, id: u64, bytes: &[u8]) -> usize {
    let mut sent = 0;
    loop {
        match pair
            .dialer
            .connection
            .stream_send(id, Body::Borrowed(bytes))
        {
            Ok(()) => sent += bytes.len(),
            Err(SendError::WouldBlock) => pair.exchange(),
            Err(error) => {
                assert_eq!(error, SendError::NoCredit);
                return sent;
            }
        }
    }
}

#[test]
fn unread_streams_do_not_block_other_streams_messages_or_requests() {
    for size in [1, 1_000, 60_000, 200_000, 1 << 20, 4 << 20] {
        let mut pair = Pair::new(Limits::default());
        let (message, long) = (pattern(size), pattern(size.max(1 << 20)));
        for _ in 0..50 {
            let unread = open_stream(&mut pair);
            fill_stream(&mut pair, unread, &message);
        }
        let read = open_stream(&mut pair);
        for _ in 0..3 {
            let mut sent = fill_stream(&mut pair, read, &long);
            pair.exchange();
            if sent == 0 {
                pair.dialer.take_events();
                pair.acceptor.connection.await_stream(read);
                pair.exchange();
                let events = pair.dialer.take_events();
                assert!(events.contains(&Event::StreamCredit { id: read }), "{size}");
                sent = fill_stream(&mut pair, read, &long);
                pair.exchange();
            }
            assert_eq!(sent, long.len(), "{size}");
            let acceptor = &mut pair.acceptor.connection;
            acceptor.release_stream(read, 1, sent as u64);
            pair.exchange();
        }
        send(&mut pair, "log", &pattern(1 << 20)).unwrap();
        pair.exchange();
        request(&mut pair, "echo", &pattern(4 << 20)).unwrap();
        pair.exchange();
        assert_eq!(serve(&mut pair).len(), 2);
        pair.advance(5_001);
        assert!(pair.dialer.connection.statistics().rtt_ns < 1_000_000_000);
    }
}

#[test]
fn streams_that_each_fill_the_send_buffer_are_served_round_robin() {
    let limits = Limits {
        output_bytes_high: 30_000,
        output_bytes_low: 0,
        ..Limits::default()
    };
    let mut pair = Pair::new(limits);
    let ids = [(); 3].map(|()| open_stream(&mut pair));
    let (mut woken, mut served) = (ids.to_vec(), Vec::new());
    // The first stream fills the send buffer and is also the first to block, so it sends in both of
    // the first two rounds. Seven rounds thus serve the three streams twice in turn.
    for _ in 0..7 {
        for id in woken.drain(..) {
            while pair
                .dialer
                .connection
                .stream_send(id, Body::Borrowed(&[0; 1_000]))
                .is_ok()
            {
                served.push(id);
            }
        }
        pair.exchange();
        for event in pair.dialer.take_events() {
            if let Event::StreamCredit { id } = event {
                woken.push(id);
            }
        }
    }
    served.dedup();
    assert_eq!(served, ids.repeat(2));
}

/// Sends `times` requests without reading their large replies. Returns the ids of those that
/// reached the acceptor's application.
fn request_without_reading(pair: &mut Pair, times: usize) -> Vec<u64> {
    let mut replied = Vec::new();
    for number in 0..times {
        request(pair, "large", &pattern(number)).unwrap();
        let requests = pair.dialer.write(pair.now);
        pair.acceptor.read(pair.now, &requests).unwrap();
        replied.extend(reply_to_all(pair));
    }
    replied
}

fn reply_to_all(pair: &mut Pair) -> Vec<u64> {
    let events = pair.acceptor.take_events();
    let ids = events.iter().filter_map(|event| match event {
        Event::Request { id, .. } => Some(*id),
        _ => None,
    });
    let ids: Vec<u64> = ids.collect();
    for id in &ids {
        let reply = Body::Owned(pattern(60_000).into());
        pair.acceptor.connection.reply(*id, reply).unwrap();
    }
    ids
}

#[test]
fn w_59_requests_are_postponed_while_the_peer_does_not_read_replies() {
    let limits = minimum_limits();
    let mut pair = Pair::new(limits.clone());
    let mut replied = request_without_reading(&mut pair, 50);
    let unread = pair.acceptor.connection.output_bytes() as u64;
    let share = limits.connection_bytes_max / 4;
    assert!((share..share + 70_000).contains(&unread), "{unread} bytes");
    send(&mut pair, "log", b"x").unwrap();
    let sent = pair.dialer.write(pair.now);
    pair.acceptor.read(pair.now, &sent).unwrap();
    let goes_on = |event: &Event| matches!(event, Event::Send { .. });
    assert!(pair.acceptor.take_events().iter().any(goes_on));

    while pair.dialer.connection.outstanding() > 0 {
        let read = pair.acceptor.write(pair.now);
        pair.dialer.read(pair.now, &read).unwrap();
        let more = reply_to_all(&mut pair);
        assert!(more.len() <= 32, "{} at once", more.len());
        replied.extend(more);
    }
    assert_eq!(replied.len(), 50);
    assert!(replied.is_sorted());
}

#[test]
fn w_59_unread_replies_stay_bounded_when_all_requests_arrive_in_one_read() {
    let limits = minimum_limits();
    let mut pair = Pair::new(limits.clone());
    for number in 0..64 {
        request(&mut pair, "large", &pattern(number)).unwrap();
    }
    let input = pair.dialer.write(pair.now);
    let (acceptor, mut at) = (&mut pair.acceptor.connection, 0);
    while at < input.len() {
        let mut events = Vec::new();
        let consumed = acceptor.handle_input(pair.now, &input[at..], &mut events, usize::MAX);
        at += consumed.unwrap();
        for event in events {
            if let Event::Request { id, .. } = event {
                let reply = Body::Owned(pattern(60_000).into());
                acceptor.reply(id, reply).unwrap();
            }
        }
    }
    let bound = limits.connection_bytes_max / 4 + 32 * 61_000;
    let unread = acceptor.output_bytes() as u64;
    assert!(unread < bound, "{unread} bytes");
}

#[test]
fn w_59_a_request_cancelled_while_it_is_held_back_never_reaches_the_application() {
    let mut pair = Pair::new(minimum_limits());
    let replied = request_without_reading(&mut pair, 50);
    pair.dialer.connection.cancel_all(pair.now);
    pair.exchange();
    assert_eq!(reply_to_all(&mut pair), []);
    assert!(replied.len() < 50);
    pair.exchange();
    assert_eq!(pair.dialer.connection.statistics().requests_in_flight, 0);
}
