//! The encoding of message bodies (G-12 to G-16).

use proptest::prelude::*;
use ztransport_gossip::limits::{DATAGRAM_BYTES_MIN, ENVELOPE_BYTES, INCARNATION_MAX};
use ztransport_gossip::wire::{
    Address, Description, Message, Messages, Properties, State, Summaries, Summary, validate,
};

fn encoded(message: &Message<'_>) -> Vec<u8> {
    let mut out = Vec::new();
    message.encode(&mut out);
    out
}

fn description<'a>(name: &'a str, properties: &'a [u8]) -> Description<'a> {
    Description {
        sid: 7,
        generation: 1 << 41,
        incarnation: 300,
        version: 200,
        reach: 0x83,
        installed: 255,
        ready: 254,
        address: Address::v4([1, 2, 3, 4], 5_000),
        name,
        properties: Properties::new(properties).expect("valid properties"),
        fingerprint: Some(u64::MAX),
    }
}

fn every_message<'a>(bytes: &'a [u8; 1024], summaries: &'a [u8]) -> Vec<Message<'a>> {
    vec![
        Message::Ping { seq: 1, digest: 2 },
        Message::Ack {
            seq: 3,
            digest: u64::MAX,
        },
        Message::PingReq { seq: 4, target: 5 },
        Message::Nack { seq: 6 },
        Message::Alive(description("a", &[])),
        Message::Alive(Description {
            fingerprint: None,
            ..description("a", &[])
        }),
        Message::Suspect {
            sid: 8,
            incarnation: 9,
            accuser: 10,
            health: 3,
        },
        Message::Dead {
            sid: 8,
            incarnation: INCARNATION_MAX,
            reporter: 1,
        },
        Message::Left {
            sid: 8,
            incarnation: 0,
        },
        Message::Refute {
            sid: 8,
            incarnation: 128,
            version: 127,
        },
        Message::Digest {
            half: 1,
            buckets: bytes,
        },
        Message::Part {
            last: true,
            more: false,
        },
        Message::Summaries(Summaries::new(summaries).expect("valid summaries")),
        Message::Want(&bytes[..16]),
        Message::Hello {
            generation: 77,
            name: "é",
        },
        Message::HelloReply {
            echo: 1,
            status: 1,
            generation: 2,
        },
    ]
}

fn some_summaries() -> Vec<u8> {
    let mut out = Vec::new();
    for (sid, state) in [
        (1, State::Alive),
        (2, State::Suspect),
        (3, State::Dead),
        (4, State::Left),
    ] {
        let summary = Summary {
            sid,
            state,
            incarnation: 5,
            version: 4,
        };
        Summaries::put(&mut out, &summary);
    }
    out
}

#[test]
fn g_12_every_message_round_trips_and_unknown_types_are_skipped() {
    let (bytes, summaries) = ([9; 1024], some_summaries());
    let messages = every_message(&bytes, &summaries);
    let mut body = Vec::new();
    for message in &messages {
        assert_eq!(Messages::new(&encoded(message)).next(), Some(Ok(*message)));
        message.encode(&mut body);
        body.extend_from_slice(&[200, 3, 1, 2, 3]);
    }
    let read: Vec<Message<'_>> = Messages::new(&body).map(Result::unwrap).collect();
    assert_eq!(
        read, messages,
        "messages of unknown type between them are skipped"
    );
}

#[test]
fn g_12_a_truncated_message_is_malformed() {
    let (bytes, summaries) = ([9; 1024], some_summaries());
    for message in every_message(&bytes, &summaries) {
        let valid = encoded(&message);
        for end in 1..valid.len() {
            assert!(validate(&valid[..end]).is_err(), "{message:?} cut at {end}");
        }
    }
}

#[test]
fn g_12_trailing_fields_of_a_known_message_are_skipped() {
    let message = Message::Suspect {
        sid: 8,
        incarnation: 9,
        accuser: 10,
        health: 3,
    };
    let mut longer = encoded(&message);
    longer[1] += 2;
    longer.extend_from_slice(&[1, 2]);
    assert_eq!(Messages::new(&longer).next(), Some(Ok(message)));
}

#[test]
fn g_15_one_malformed_message_invalidates_the_whole_body() {
    let mut body = encoded(&Message::Left {
        sid: 8,
        incarnation: 1,
    });
    assert!(validate(&body).is_ok());
    body.extend_from_slice(&encoded(&Message::Refute {
        sid: 1,
        incarnation: 1,
        version: 2,
    }));
    assert!(validate(&body).is_err());
    for bad in [
        encoded(&Message::Left {
            sid: 0,
            incarnation: 1,
        }),
        vec![8, 13, 1, 0, 0, 0, 0, 0, 0, 0, 0xFF, 0xFF, 0xFF, 0xFF, 0x08],
        vec![11, 1, 4],
        vec![13, 7, 0, 0, 0, 0, 0, 0, 0],
        vec![1],
    ] {
        assert!(validate(&bad).is_err(), "{bad:x?}");
    }
}

#[test]
fn g_16_a_1200_byte_datagram_fits_58_suspect_messages_or_the_largest_alive_message() {
    let suspect = encoded(&Message::Suspect {
        sid: 1,
        incarnation: 1,
        accuser: 2,
        health: 0,
    });
    let capacity = DATAGRAM_BYTES_MIN - ENVELOPE_BYTES;
    assert_eq!((suspect.len(), capacity / suspect.len()), (20, 58));
    let ping = encoded(&Message::Ping { seq: 1, digest: 1 });
    assert_eq!(ENVELOPE_BYTES + ping.len(), 48);
    let name = "n".repeat(255);
    let properties = Properties::encode([("k", vec![1; 764])]).unwrap();
    let longest = encoded(&Message::Alive(Description {
        incarnation: INCARNATION_MAX,
        version: INCARNATION_MAX,
        address: Address::v6([9; 16], 1),
        ..description(&name, &properties)
    }));
    assert!(ping.len() + longest.len() <= capacity, "{}", longest.len());
}

proptest! {
    #[test]
    fn g_15_validation_agrees_with_decoding_on_arbitrary_bytes(body in proptest::collection::vec(any::<u8>(), 0..300)) {
        let read: Vec<_> = Messages::new(&body).collect();
        prop_assert_eq!(validate(&body).is_ok(), read.iter().all(Result::is_ok));
        for message in read.into_iter().flatten() {
            let again = encoded(&message);
            prop_assert_eq!(Messages::new(&again).next(), Some(Ok(message)));
        }
    }
}
