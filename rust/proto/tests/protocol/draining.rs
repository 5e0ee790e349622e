//! Draining: a graceful shutdown loses no call or one-way message.

use ztransport_proto::frame::{Kind, LAST};
use ztransport_proto::hello::{GOSSIP_ONLY, STAND_IN};
use ztransport_proto::{Body, Connection, Event, FaultCode, Limits, Role, SendError, Time};

use crate::support::{End, Pair, connected_with_subject, frame, pattern, settings};

fn send_goaway(pair: &mut Pair) {
    pair.dialer.connection.goaway(FaultCode::ShuttingDown, "");
}

#[test]
fn w_43_one_way_messages_are_confirmed_immediately_after_goaway() {
    let mut pair = Pair::with_subject(Limits::default());
    for _ in 0..3 {
        pair.dialer.send(1, b"x").unwrap();
    }
    pair.exchange();
    assert_eq!(pair.dialer.connection.unconfirmed(), 3);
    send_goaway(&mut pair);
    pair.exchange();
    assert_eq!(pair.dialer.connection.unconfirmed(), 0);
    pair.dialer.send(1, b"one more").unwrap();
    assert_eq!(pair.dialer.connection.unconfirmed(), 1);
    pair.exchange();
    assert_eq!(pair.dialer.connection.unconfirmed(), 0);
}

#[test]
fn w_44_the_sender_of_goaway_may_close_only_once_the_peer_has_confirmed_its_messages() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.dialer.send(1, b"x").unwrap();
    send_goaway(&mut pair);
    let output = pair.dialer.write(pair.now);
    assert!(!pair.dialer.connection.is_drained(), "unconfirmed");
    pair.acceptor.read(pair.now, &output).unwrap();
    assert!(matches!(
        pair.acceptor.take_events()[..],
        [Event::GoAway { .. }, Event::Send { .. }]
    ));
    pair.exchange();
    assert!(pair.dialer.connection.is_drained() && pair.acceptor.connection.is_drained());
}

/// Internal messages, such as gossip to a failed cluster member, may go unread. They must not be
/// reported to the user as possibly lost one-way messages.
#[test]
fn w_43_internal_messages_such_as_gossip_are_not_counted_as_unconfirmed_user_messages() {
    let mut pair = Pair::with_subject(Limits::default());
    let own = pair.dialer.connection.subject("zt/gossip").unwrap();
    pair.dialer.send(own, b"x").unwrap();
    assert_eq!(pair.dialer.connection.unconfirmed(), 0);
    pair.dialer.send(1, b"x").unwrap();
    assert_eq!(pair.dialer.connection.unconfirmed(), 1);
}

#[test]
fn w_43_the_final_confirm_frame_of_a_shutdown_follows_all_queued_message_fragments() {
    let mut pair = Pair::with_subject(Limits::default());
    assert_eq!(pair.acceptor.connection.subject("back"), Ok(1));
    pair.exchange();
    let large = pattern(1_000_000);
    pair.acceptor.send(1, &large).unwrap();
    send_goaway(&mut pair);
    let goaway = pair.dialer.write(pair.now);
    pair.acceptor.read(pair.now, &goaway).unwrap();
    let output = pair.acceptor.write(pair.now);
    let last = frame(Kind::Confirm, LAST, 0, 0, &[0; 8]);
    assert!(
        output.ends_with(&last),
        "the final CONFIRM follows the message"
    );
    assert!(output.len() > large.len());
    pair.dialer.read(pair.now, &output).unwrap();
    assert!(
        !pair.dialer.connection.is_drained(),
        "a CONFIRM is still owed"
    );
    pair.exchange();
    assert!(pair.dialer.connection.is_drained());
    assert_eq!(pair.acceptor.connection.unconfirmed(), 0);
}

#[test]
fn w_43_a_confirmed_message_count_that_decreases_or_exceeds_what_was_sent_is_an_error() {
    let confirm = |count: u64| frame(Kind::Confirm, 0, 0, 0, &count.to_le_bytes());
    for (counts, accepted) in [(&[2][..], true), (&[3], false), (&[2, 1], false)] {
        let mut pair = Pair::with_subject(Limits::default());
        pair.dialer.send(1, b"x").unwrap();
        pair.dialer.send(1, b"x").unwrap();
        let bytes: Vec<u8> = counts.iter().copied().flat_map(confirm).collect();
        let result = pair.dialer.read(pair.now, &bytes);
        assert_eq!(result.is_ok(), accepted, "{counts:?}");
        if let Err(error) = result {
            assert_eq!(error.reason(), "bad_credit");
        }
    }
}

#[test]
fn w_56_a_peer_that_has_half_closed_is_still_pinged() {
    let mut end = connected_with_subject(Limits::default());
    assert_eq!(end.connection.role(), Role::Acceptor);
    end.end(Time::ZERO).unwrap();
    let ping = |output: Vec<u8>| output.len() == 24 && output[4] == Kind::Ping as u8;
    for millis in [0, 5_000, 10_000, 60_000] {
        end.timeout(Time::ZERO.after_millis(millis)).unwrap();
        assert!(ping(end.write(Time::ZERO.after_millis(millis))), "{millis}");
    }
}

#[test]
fn w_98_only_the_dialers_hello_has_the_marks_of_a_connection_for_gossip() {
    let marks = GOSSIP_ONLY | STAND_IN;
    let mut pair = Pair::before_handshake(Limits::default(), Limits::default());
    let own = settings("a", Limits::default());
    pair.dialer.connection = Connection::marked(Role::Dialer, own, Time::ZERO, marks);
    pair.exchange();
    let received = |end: &End| end.connection.peer().unwrap().capabilities & marks;
    assert_eq!([&pair.acceptor, &pair.dialer].map(received), [marks, 0]);
}

fn send_gossip(end: &mut End) -> Result<(), SendError> {
    (end.connection).send_gossip("zt/gossip", Body::Borrowed(b"ping"))
}

#[test]
fn w_99_only_gossip_follows_goaway_and_it_never_counts_as_unconfirmed() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.dialer.send(1, &pattern(200_000)).unwrap();
    (pair.acceptor.connection).goaway(FaultCode::ShuttingDown, "");
    let goaway = pair.acceptor.write(pair.now);
    pair.dialer.read(pair.now, &goaway).unwrap();
    assert!(send_gossip(&mut pair.dialer).is_err(), "it would overtake");
    pair.exchange();
    pair.acceptor.take_events();
    send_gossip(&mut pair.dialer).unwrap();
    assert_eq!(pair.dialer.connection.unconfirmed(), 0);
    assert_eq!(pair.dialer.send(1, b"x"), Err(SendError::GoingAway));
    pair.exchange();
    let events = pair.acceptor.take_events();
    assert!(matches!(events[..], [_, Event::Send { .. }]), "{events:?}");
    assert!(pair.acceptor.connection.is_drained());
}
