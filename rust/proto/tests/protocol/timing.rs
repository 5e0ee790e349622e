//! Timeouts: HELLO, keepalive pings, liveness, slow frames, and stalls of the local event loop.

use ztransport_proto::frame::{Kind, LAST, PREFACE, PROGRESS};
use ztransport_proto::{Body, Event, Limits, Role, Time};

use crate::support::{
    End, Pair, connected, connected_with_subject, frame, hello_frame, pattern, raw_frame, settings,
};

fn at(millis: u64) -> Time {
    Time::ZERO.after_millis(millis)
}

/// Fires each timer up to `until`. Returns the time and reason of the first error, if any.
fn run(end: &mut End, until: Time) -> Result<(), (Time, &'static str)> {
    while let Some(next) = end.connection.poll_timeout().filter(|next| *next <= until) {
        end.timeout(next).map_err(|error| (next, error.reason()))?;
        end.write(next);
    }
    Ok(())
}

#[test]
fn without_hello_the_connection_ends_after_two_seconds() {
    for role in [Role::Dialer, Role::Acceptor] {
        let mut end = End::new(role, settings("x", Limits::default()));
        assert_eq!(run(&mut end, at(1_999)), Ok(()));
        assert_eq!(run(&mut end, at(5_000)), Err((at(2_000), "no_hello")));
        assert_eq!(end.connection.poll_timeout(), None);
    }
}

#[test]
fn w_46_partial_input_does_not_extend_the_hello_timeout() {
    let mut end = End::new(Role::Acceptor, settings("b", Limits::default()));
    for (second, byte) in PREFACE.iter().enumerate() {
        end.read(at(second as u64 * 240), &[*byte]).unwrap();
    }
    assert_eq!(run(&mut end, at(5_000)), Err((at(2_000), "no_hello")));
}

#[test]
fn w_46_hello_just_before_the_timeout_is_accepted() {
    let mut end = End::new(Role::Dialer, settings("a", Limits::default()));
    let hello = hello_frame(&settings("b", Limits::default()));
    end.read(at(1_999), &hello).unwrap();
    assert_eq!(run(&mut end, at(6_000)), Ok(()));
}

#[test]
fn w_47_a_silent_peer_is_disconnected_after_fifteen_seconds() {
    let mut end = connected(Role::Acceptor, Limits::default());
    let found = run(&mut end, at(60_000));
    assert_eq!(found, Err((at(15_000), "silent")));
}

#[test]
fn w_48_pings_continue_while_their_pongs_wait_behind_a_download() {
    let mut end = connected(Role::Dialer, Limits::default());
    let data = raw_frame(0x80, 0, 0, 0, &[0; 16]);
    for second in 1..=60 {
        end.read(at(second * 1_000), &data).unwrap();
        assert_eq!(run(&mut end, at(second * 1_000)), Ok(()));
    }
    assert_eq!(end.connection.statistics().sent.pings, 12);
    for number in 1..=12_u64 {
        let pong = frame(Kind::Pong, 0, 0, 0, &number.to_le_bytes());
        end.read(at(60_000), &pong).unwrap();
    }
    assert_eq!(end.connection.statistics().rtt_ns, 55_000_000_000);
}

#[test]
fn w_95_a_reader_reports_its_progress_and_an_idle_peer_none() {
    let mut pair = Pair::with_subject(Limits::default());
    pair.advance(20_000);
    assert_eq!(pair.dialer.connection.peer_progress_at(), None);
    pair.dialer.send(1, &pattern(2_000)).unwrap();
    pair.exchange();
    pair.advance(5_000);
    assert!(pair.dialer.connection.peer_progress_at() > Some(at(20_000)));
    assert_eq!(pair.dialer.connection.statistics().skipped_frames, 0);
}

#[test]
fn w_95_a_report_of_bytes_that_were_never_sent_is_no_progress() {
    let mut end = connected(Role::Acceptor, Limits::default());
    let report = raw_frame(PROGRESS, 0, 0, 0, &1_000_000_u64.to_le_bytes());
    end.read(at(1_000), &report).unwrap();
    assert_eq!(end.connection.peer_progress_at(), None);
}

#[test]
fn w_47_any_new_byte_restarts_the_liveness_timeout() {
    let mut end = connected(Role::Acceptor, Limits::default());
    let ping = frame(Kind::Ping, 0, 0, 0, &[0; 8]);
    for (second, byte) in ping.iter().enumerate() {
        end.read(at(1_000 + second as u64 * 300), &[*byte]).unwrap();
    }
    let last_input = 1_000 + 300 * (ping.len() as u64 - 1);
    assert_eq!(
        run(&mut end, at(60_000)),
        Err((at(last_input + 15_000), "silent"))
    );
}

#[test]
fn w_47_unconsumed_bytes_passed_in_again_do_not_restart_the_liveness_timeout() {
    let mut end = connected(Role::Acceptor, Limits::default());
    let part = &frame(Kind::Ping, 0, 0, 0, &[0; 8])[..10];
    let mut events = Vec::new();
    for second in 1..=9 {
        let now = at(second * 1_000);
        end.connection
            .handle_input(now, part, &mut events, 10)
            .unwrap();
        assert_eq!(run(&mut end, now), Ok(()));
    }
    // With the default limits, the incomplete frame fails for arriving too slowly before the
    // liveness timeout passes. The second connection below is given longer for it.
    assert_eq!(run(&mut end, at(60_000)), Err((at(11_000), "slow_frame")));
    let mut end = connected(
        Role::Acceptor,
        Limits {
            assembly_grace_ms: 60_000,
            ..Limits::default()
        },
    );
    for second in 1..=9 {
        let now = at(second * 1_000);
        end.connection
            .handle_input(now, part, &mut events, 10)
            .unwrap();
        assert_eq!(run(&mut end, now), Ok(()));
    }
    assert_eq!(run(&mut end, at(60_000)), Err((at(16_000), "silent")));
}

#[test]
fn w_48_both_sides_measure_the_round_trip_time_with_keepalive_pings() {
    let mut pair = Pair::new(Limits::default());
    pair.advance(20_000);
    let [dialer, acceptor] = [&pair.dialer, &pair.acceptor].map(|end| end.connection.statistics());
    assert!(dialer.rtt_ns > 0 && acceptor.rtt_ns > 0);
    assert_eq!(dialer.sent.pings, acceptor.received.pings);
    assert_eq!(acceptor.sent.pings, dialer.received.pings);
}

#[test]
fn w_48_connections_opened_in_the_same_100_ms_step_ping_at_the_same_time() {
    let hello = hello_frame(&settings("b", Limits::default()));
    let cases = [
        (Role::Dialer, &[][..], 5_100),
        (Role::Acceptor, &PREFACE[..], 5_100),
    ];
    for (role, preface, due) in cases {
        for began in [100, 101, 199] {
            let mut end = End::new(role, settings("a", Limits::default()));
            end.read(at(began), &[preface, &hello].concat()).unwrap();
            end.write(at(began));
            assert_eq!(end.connection.poll_timeout(), Some(at(due)), "{began}");
        }
    }
}

#[test]
fn w_48_an_idle_dialer_skips_11_of_12_keepalive_pings_while_its_peer_pings_it() {
    let mut pair = Pair::new(Limits::default());
    pair.advance(100_000);
    assert_eq!(pair.dialer.connection.statistics().sent.pings, 2);
    assert_eq!(pair.acceptor.connection.statistics().sent.pings, 20);
}

#[test]
fn w_48_a_dialer_that_is_not_idle_sends_a_keepalive_ping_in_every_interval() {
    let mut pair = Pair::with_subject(Limits::default());
    for token in 0..5 {
        pair.request(b"", 0, token).unwrap();
        pair.exchange();
        pair.advance(5_000);
    }
    assert_eq!(pair.dialer.connection.statistics().sent.pings, 5);
}

#[test]
fn w_48_a_dialer_that_skips_a_ping_sends_the_next_within_one_interval_of_its_last_pong() {
    let mut end = connected(Role::Dialer, Limits::default());
    run(&mut end, at(5_000)).unwrap();
    let pong = frame(Kind::Pong, 0, 0, 0, &u64::to_le_bytes(1));
    end.read(at(5_001), &pong).unwrap();
    end.read(at(7_050), &frame(Kind::Ping, 0, 0, 0, &[0; 8]))
        .unwrap();
    for (until, pings) in [(11_999, 1), (12_000, 2)] {
        run(&mut end, at(until)).unwrap();
        assert_eq!(end.connection.statistics().sent.pings, pings, "{until}");
    }
}

#[test]
fn w_48_the_round_trip_time_is_a_moving_average_of_the_ping_samples() {
    let mut end = connected(Role::Acceptor, Limits::default());
    let mut now = 0;
    for (value, trip) in [(1, 80), (2, 160)] {
        now += 5_000;
        end.timeout(at(now)).unwrap();
        end.write(at(now));
        now += trip;
        end.read(
            at(now),
            &frame(Kind::Pong, 0, 0, 0, &u64::to_le_bytes(value)),
        )
        .unwrap();
    }
    assert_eq!(end.connection.statistics().rtt_ns, 90_000_000);
}

#[test]
fn w_48_a_peer_with_a_short_liveness_timeout_is_pinged_more_often() {
    let patient = Limits::default();
    let impatient = Limits {
        liveness_timeout_ms: 900,
        ping_interval_ms: 300,
        ..patient.clone()
    };
    let mut pair = Pair::before_handshake(impatient, patient);
    pair.exchange();
    pair.advance(3_000);
    assert_eq!(pair.acceptor.connection.statistics().sent.pings, 10);
}

#[test]
fn w_52_a_frame_below_the_minimum_rate_closes_the_connection() {
    let mut end = connected_with_subject(Limits::default());
    let bytes = frame(Kind::Send, LAST, 1, 0, &pattern(65_536));
    let mut closed = None;
    for (second, byte) in (1..30).zip(bytes) {
        end.read(at(second * 1_000), &[byte]).unwrap();
        if let Err(error) = run(&mut end, at(second * 1_000 + 999)) {
            closed = Some(error);
            break;
        }
    }
    assert_eq!(closed, Some((at(11_000), "slow_frame")));
}

#[test]
fn w_52_a_fragmented_message_below_the_minimum_rate_closes_the_connection() {
    let mut end = connected_with_subject(Limits::default());
    let body = [&(4_u32 << 20).to_le_bytes()[..], &pattern(4_096)].concat();
    end.read(at(0), &frame(Kind::Send, 0, 1, 0, &body)).unwrap();
    let mut closed = None;
    for second in 1..60 {
        let now = at(second * 1_500);
        if let Err(error) = run(&mut end, now) {
            closed = Some(error);
            break;
        }
        end.read(now, &frame(Kind::Send, 4, 1, 0, &pattern(4_096)))
            .unwrap();
    }
    assert_eq!(closed, Some((at(10_000), "slow_frame")));
}

#[test]
fn w_52_a_slow_message_above_the_minimum_rate_is_delivered() {
    let mut end = connected_with_subject(Limits::default());
    let total = 65_536 * 4;
    let body = [&(total as u32).to_le_bytes()[..], &pattern(65_536)].concat();
    end.read(at(0), &frame(Kind::Send, 0, 1, 0, &body)).unwrap();
    for part in 1..4 {
        let now = at(part * 14_000);
        assert_eq!(run(&mut end, now), Ok(()), "fragment {part}");
        let flags = if part == 3 { 4 | LAST } else { 4 };
        end.read(now, &frame(Kind::Send, flags, 1, 0, &pattern(65_536)))
            .unwrap();
    }
    assert_eq!(end.take_events().len(), 1);
}

#[test]
fn w_49_a_stalled_local_event_loop_does_not_time_out_the_peer() {
    for stall in [5_000, 30_000, 600_000] {
        let mut pair = Pair::with_subject(Limits::default());
        pair.dialer
            .connection
            .send(1, Body::Owned(pattern(300_000).into()), &[])
            .unwrap();
        let first = pair.dialer.connection.poll_output(pair.now).to_vec();
        pair.dialer.connection.consume_output();
        pair.acceptor.read(pair.now, &first).unwrap();
        pair.now = pair.now.after_millis(stall);
        pair.dialer.timeout(pair.now).unwrap();
        pair.acceptor.timeout(pair.now).unwrap();
        pair.exchange();
        pair.advance(1_000);
        assert!(
            matches!(pair.acceptor.event(), Event::Send { .. }),
            "{stall} ms"
        );
    }
}

#[test]
fn w_53_an_idle_connection_holds_little_memory() {
    let mut pair = Pair::with_subject(Limits::default());
    for token in 0..100 {
        pair.request(&pattern(5_000), 0, token).unwrap();
    }
    pair.exchange();
    for event in pair.acceptor.take_events() {
        let Event::Request { id, .. } = event else {
            continue;
        };
        pair.acceptor
            .connection
            .reply(id, Body::Owned(pattern(60_000).into()))
            .unwrap();
    }
    pair.exchange();
    for end in [&pair.dialer, &pair.acceptor] {
        assert!(end.connection.output_capacity() <= 16 * 1024);
    }
    assert!(size_of_val(&pair.dialer.connection) <= 2 * 1024 + 128);
}
