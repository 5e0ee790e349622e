//! Windows of requests and subjects, the high-water mark, and room.

use ztransport_proto::event::Caller;
use ztransport_proto::frame::{Kind, LAST, credit_body};
use ztransport_proto::{Body, Event, FaultCode, Limits, Retry, SendError, Time};

use crate::support::{Pair, frame, least_limits, pattern, victim_with_subject};

/// The dialer sends until it is refused; how many went and why no more.
fn send_all(pair: &mut Pair, bytes: &[u8]) -> (usize, SendError) {
    for count in 0.. {
        if let Err(error) = pair.dialer.send(1, bytes) {
            return (count, error);
        }
    }
    unreachable!("sending is never refused")
}

/// The dialer asks on a subject until it is refused.
fn ask_all(pair: &mut Pair, subject: u16, bytes: &[u8]) -> usize {
    pass_all(pair, 0, subject, bytes).0
}

/// The same for a caller; how many went and why no more.
fn pass_all(pair: &mut Pair, caller: u64, subject: u16, bytes: &[u8]) -> (usize, SendError) {
    let connection = &mut pair.dialer.connection;
    let subject = connection.subject(&format!("s{subject}")).unwrap();
    for token in 0.. {
        let (body, asker) = (Body::Borrowed(bytes), Caller { token, caller });
        if let Err(error) = connection.request(pair.now, subject, body, None, &[], asker) {
            return (token as usize, error);
        }
    }
    unreachable!("requests are never refused")
}

#[test]
fn w_30_a_subject_is_refused_above_its_window() {
    let mut pair = Pair::with_subject(least_limits());
    assert_eq!(send_all(&mut pair, b"x"), (256, SendError::NoCredit));
    pair.exchange();
    assert_eq!(pair.acceptor.take_events().len(), 256);
    assert_eq!(pair.dialer.connection.statistics().unconfirmed, 256);
}

#[test]
fn w_30_bytes_count_too() {
    let mut pair = Pair::with_subject(least_limits());
    assert_eq!(
        send_all(&mut pair, &pattern(65_536)),
        (4, SendError::NoCredit)
    );
    assert_eq!(pair.dialer.send(1, b"x"), Err(SendError::NoCredit));
}

#[test]
fn w_30_one_slow_subject_stalls_no_other() {
    let mut pair = Pair::with_subject(least_limits());
    assert_eq!(pair.dialer.connection.subject("audit"), Ok(2));
    send_all(&mut pair, b"x");
    assert_eq!(pair.dialer.send(2, b"passes"), Ok(()));
    pair.ask(b"passes", 0, 1).unwrap();
}

#[test]
fn w_30_a_peer_that_passes_its_window_is_closed() {
    for (count, taken) in [(255, true), (256, true), (257, false)] {
        let mut end = victim_with_subject(least_limits());
        let frames = frame(Kind::Send, LAST, 1, 0, b"x").repeat(count);
        let result = end.read(Time::ZERO, &frames);
        assert_eq!(result.is_ok(), taken, "{count} messages");
        if let Err(error) = result {
            assert_eq!(error.reason(), "over_window");
        }
    }
}

#[test]
fn w_32_room_comes_with_half_the_window() {
    let mut pair = Pair::with_subject(least_limits());
    send_all(&mut pair, b"x");
    pair.exchange();
    pair.acceptor.connection.release_subject(1, 127, 127);
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty());
    pair.acceptor.connection.release_subject(1, 1, 1);
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::Room { subject: 1 });
    assert_eq!(pair.dialer.connection.statistics().unconfirmed, 128);
    assert_eq!(send_all(&mut pair, b"x"), (128, SendError::NoCredit));
}

#[test]
fn w_32_room_is_told_when_the_refused_message_fits() {
    let mut pair = Pair::with_subject(least_limits());
    let quarter = pattern(65_536);
    send_all(&mut pair, &quarter);
    pair.exchange();
    pair.acceptor.connection.release_subject(1, 1, 10);
    pair.acceptor.connection.flush_credit(1);
    pair.exchange();
    assert!(pair.dialer.take_events().is_empty());
    pair.acceptor.connection.release_subject(1, 0, 65_526);
    pair.acceptor.connection.release_subject(1, 1, 0);
    pair.acceptor.connection.flush_credit(1);
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::Room { subject: 1 });
}

#[test]
fn w_33_a_ping_brings_all_credit() {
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
fn w_31_a_bad_credit_ends_the_connection() {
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
fn w_25_requests_are_refused_above_the_window_and_room_is_told() {
    let mut pair = Pair::with_subject(least_limits());
    for token in 0..64 {
        pair.ask(b"x", 0, token).unwrap();
    }
    assert_eq!(pair.ask(b"x", 0, 64), Err(SendError::NoCredit));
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
    assert_eq!((events.len(), &events[1]), (2, &Event::RequestRoom));
    assert!(pair.ask(b"x", 0, 64).is_ok());
}

#[test]
fn w_25_bytes_of_requests_at_their_limit() {
    // One subject takes half of the 2.56 MiB below the reserve, and the next one half of the rest.
    let mut pair = Pair::with_subject(least_limits());
    let taken = [1, 2, 3].map(|subject| ask_all(&mut pair, subject, &pattern(65_536)));
    assert_eq!(taken, [20, 10, 5]);
}

#[test]
fn w_25_requests_of_one_subject_leave_room_for_others() {
    let mut pair = Pair::with_subject(Limits::default());
    let taken: Vec<usize> = (1..=9)
        .map(|subject| ask_all(&mut pair, subject, b"x"))
        .collect();
    assert_eq!(taken, [1_024, 1_024, 1_024, 512, 256, 128, 64, 32, 16]);
}

#[test]
fn callers_leave_room_for_each_other() {
    let mut pair = Pair::new(Limits::default());
    let mut pass = |caller, subject| pass_all(&mut pair, caller, subject, b"x");
    let same = [1, 2, 3, 4].map(|caller| pass(caller, 1).0);
    assert_eq!(same, [1_024, 512, 256, 128]);
    let others = [2, 3, 4, 5].map(|subject| pass(1, subject).0);
    assert!(others[0] > 100 && others[3] > 0, "{others:?}");
    let all = (6..).find(|subject| pass(1, *subject).0 == 0);
    assert_eq!(pass(1, all.unwrap() + 1), (0, SendError::NoShare));
    assert!(pass(5, 1).0 > 0 && pass(5, 2).0 > 0);
}

#[test]
fn callers_leave_each_other_room_for_bytes() {
    let mut pair = Pair::new(Limits::default());
    for caller in 1..4 {
        for subject in 1..50 {
            while pass_all(&mut pair, caller, subject, &pattern(10_000)).0 > 0 {
                pair.exchange();
            }
        }
    }
    assert!(pass_all(&mut pair, 4, 1, &pattern(1 << 20)).0 > 0);
    // One caller on one subject gets a third of the 3 MiB.
    let mut pair = Pair::with_subject(least_limits());
    assert_eq!(pass_all(&mut pair, 1, 1, &pattern(65_536)).0, 16);
}

/// Nobody waits for the answer that makes the room.
#[test]
fn a_caller_that_was_refused_is_told_of_late_answers() {
    let mut pair = Pair::new(least_limits());
    assert_eq!(pass_all(&mut pair, 1, 1, b"x"), (64, SendError::NoCredit));
    pair.exchange();
    assert_eq!(pair.dialer.take_events(), []);
    pair.dialer.connection.cancel_all(pair.now);
    let asked = pair.acceptor.take_events();
    let Some(Event::Request { id, .. }) = asked.last() else {
        panic!("{asked:?}")
    };
    let answer = Body::Borrowed(b"late");
    pair.acceptor.connection.reply(*id, answer).unwrap();
    pair.exchange();
    assert!(pair.dialer.take_events().contains(&Event::RequestRoom));
    assert_eq!(pass_all(&mut pair, 1, 1, b"x"), (1, SendError::NoCredit));
    assert!(pair.dialer.connection.poll_timeout() > Some(pair.now));
}

/// Else each message that the peer consumes would bring a credit, and each credit another try.
#[test]
fn w_32_a_caller_that_waits_for_answers_asks_for_no_credit() {
    let mut pair = Pair::with_subject(least_limits());
    pair.dialer.send(1, b"not consumed").unwrap();
    assert_eq!(pass_all(&mut pair, 1, 1, b"x").0, 64);
    pair.exchange();
    assert_eq!(pass_all(&mut pair, 1, 1, b"x").0, 0);
    assert_eq!(pair.dialer.write(pair.now), []);
}

#[test]
fn w_25_a_peer_that_passes_the_request_window_is_closed() {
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
        let mut end = victim_with_subject(least_limits());
        end.read(Time::ZERO, &all).unwrap();
        let error = end.read(Time::ZERO, &request(257, slot, 0)).unwrap_err();
        assert_eq!(error.reason(), "over_window", "slot {slot}");
    }
    // 3 MiB hold 48 messages of 64 KiB but for what each counts beyond its bytes.
    let rest = 65_536 - 48 * 256;
    for (bytes, taken) in [(rest - 1, true), (rest, true), (rest + 1, false)] {
        let mut end = victim_with_subject(least_limits());
        let most: Vec<u8> = (0..47)
            .flat_map(|slot| request(slot + 1, slot, 65_536))
            .collect();
        end.read(Time::ZERO, &most).unwrap();
        assert_eq!(
            end.read(Time::ZERO, &request(48, 47, bytes)).is_ok(),
            taken,
            "{bytes} bytes"
        );
    }
}

#[test]
fn w_60_one_way_messages_stop_at_the_high_water_mark() {
    let limits = Limits {
        output_bytes_high: 1_000,
        output_bytes_low: 500,
        ..Limits::default()
    };
    let mut pair = Pair::with_subject(limits);
    let (count, error) = send_all(&mut pair, &pattern(84));
    assert_eq!((count, error), (10, SendError::WouldBlock));
    assert_eq!(send_all(&mut pair, &pattern(84)).0, 0);
    pair.ask(b"requests go on", 0, 1).unwrap();
    assert!(pair.dialer.connection.poll_timeout() > Some(Time::ZERO));
    pair.dialer.connection.poll_output(pair.now);
    pair.dialer.connection.consume_output();
    assert_eq!(pair.dialer.connection.poll_timeout(), Some(Time::ZERO));
    pair.dialer.timeout(pair.now).unwrap();
    assert_eq!(pair.dialer.event(), Event::Room { subject: 1 });
    assert!(pair.dialer.connection.poll_timeout() > Some(Time::ZERO));
}

#[test]
fn w_60_requests_stop_at_four_times_the_mark() {
    let limits = Limits {
        output_bytes_high: 1_000,
        output_bytes_low: 500,
        ..Limits::default()
    };
    let mut pair = Pair::with_subject(limits);
    let mut sent = 0;
    while pair.ask(&pattern(80), 0, sent).is_ok() {
        sent += 1;
    }
    assert_eq!(sent, 40);
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::RequestRoom);
}

#[test]
fn w_19_requests_in_fragments_wait_for_each_other() {
    let mut pair = Pair::with_subject(Limits::default());
    let large = pattern(70_000);
    for token in 0..16 {
        pair.ask(&large, 0, token).unwrap();
    }
    assert_eq!(pair.ask(&large, 0, 16), Err(SendError::WouldBlock));
    pair.ask(b"small ones pass", 0, 17).unwrap();
    pair.exchange();
    assert_eq!(pair.dialer.event(), Event::RequestRoom);
    assert_eq!(pair.acceptor.take_events().len(), 17);
    pair.ask(&large, 0, 16).unwrap();
}
