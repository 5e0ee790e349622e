//! The outcome must not depend on how the byte stream is split into reads.

use std::sync::Arc;

use ztransport_tls::{ClientAuth, ErrorKind, Filter, Material, Options};

use crate::pair::{End, Pair, drain};
use crate::peer;
use crate::pki::{Ca, load};

/// The deterministic results of a handshake. Keys and random bytes differ between runs, but lengths
/// do not.
#[derive(Debug, PartialEq)]
struct Outcome {
    error: Option<ErrorKind>,
    written_bytes: usize,
    plain: Vec<u8>,
    is_handshaking: bool,
}

fn outcome(end: &mut End, pieces: &[&[u8]]) -> Outcome {
    for piece in pieces {
        end.receive(piece);
    }
    Outcome {
        written_bytes: drain(&mut end.filter).len(),
        error: end.kind().cloned(),
        plain: std::mem::take(&mut end.plain),
        is_handshaking: end.filter.is_handshaking(),
    }
}

fn accept_hello(listening: &Arc<Material>, pieces: &[&[u8]]) -> Outcome {
    outcome(&mut End::new(Filter::accept(listening)), pieces)
}

fn assert_same_for_every_split(stream: &[u8], mut outcome: impl FnMut(&[&[u8]]) -> Outcome) {
    let expected = outcome(&[stream]);
    for split in 0..=stream.len() {
        let (first, second) = stream.split_at(split);
        assert_eq!(outcome(&[first, second]), expected, "split at {split}");
    }
    let bytes: Vec<&[u8]> = stream.chunks(1).collect();
    assert_eq!(outcome(&bytes), expected, "byte by byte");
}

#[test]
fn client_hello_has_the_same_outcome_wherever_reads_split_it() {
    let ca = Ca::new("ca");
    let node = ca.issue();
    let listening = node.material();
    let classical = load(&Options {
        groups: vec!["X25519".to_owned()],
        ..node.options()
    });
    let mut hybrid = Filter::dial(&listening, "localhost").unwrap();
    let mut classical = Filter::dial(&classical, "localhost").unwrap();
    let mut without_alpn = peer::dial(peer::client_config(&ca, &[])).into();
    let recorded = [
        (drain(&mut hybrid), None),
        (drain(&mut classical), None),
        (
            peer::written(&mut without_alpn),
            Some(ErrorKind::ALPNRefused),
        ),
    ];
    for (hello, error) in recorded {
        assert_eq!(accept_hello(&listening, &[&hello]).error, error);
        assert_same_for_every_split(&hello, |pieces| accept_hello(&listening, pieces));
    }
}

/// Fragments the ClientHello into records of one byte each.
#[test]
fn client_hello_in_one_byte_records_has_the_same_outcome_as_in_one_record() {
    let listening = Ca::new("ca").issue().material();
    let mut dialer = Filter::dial(&listening, "localhost").unwrap();
    let hello = drain(&mut dialer);
    let records: Vec<u8> = hello[5..]
        .iter()
        .flat_map(|byte| [22, 3, 1, 0, 1, *byte])
        .collect();
    let expected = accept_hello(&listening, &[&hello]);
    assert_eq!(accept_hello(&listening, &[&records]), expected);
}

/// The client's second flight holds its certificate, its Finished and the first application data.
#[test]
fn clients_second_handshake_flight_has_the_same_outcome_wherever_reads_split_it() {
    let material = load(&Options {
        client_auth: ClientAuth::Required,
        ..Ca::new("ca").issue().options()
    });
    let second_flight = || {
        let mut pair = Pair::new(&material, &material);
        pair.dialer.filter.seal(b"first frame").unwrap();
        let hello = drain(&mut pair.dialer.filter);
        pair.listener.receive(&hello);
        let flight = drain(&mut pair.listener.filter);
        pair.dialer.receive(&flight);
        let stream = drain(&mut pair.dialer.filter);
        (pair, stream)
    };
    let (mut pair, stream) = second_flight();
    let expected = outcome(&mut pair.listener, &[&stream]);
    assert_eq!(expected.plain, b"first frame");
    assert!(!expected.is_handshaking);
    for split in 0..=stream.len() {
        let (mut pair, stream) = second_flight();
        let (first, second) = stream.split_at(split);
        let split_outcome = outcome(&mut pair.listener, &[first, second]);
        assert_eq!(split_outcome, expected, "split at {split}");
    }
    let (mut pair, stream) = second_flight();
    let bytes: Vec<&[u8]> = stream.chunks(1).collect();
    assert_eq!(outcome(&mut pair.listener, &bytes), expected);
}

/// Sends records around the maximum size, and reads them in pieces of many sizes.
#[test]
fn decrypted_data_does_not_depend_on_read_sizes() {
    let material = Ca::new("ca").issue().material();
    let mut pair = Pair::established(&material, &material);
    let message: Vec<u8> = (0..100_000).map(|index| (index % 241) as u8).collect();
    for piece in [1, 2, 5, 4_095, 4_096, 4_097, 16_406, 16_407, 1 << 20] {
        for size in [1, 100, 16_383, 16_384, 16_385, 100_000] {
            pair.dialer.filter.seal(&message[..size]).unwrap();
        }
        let stream = drain(&mut pair.dialer.filter);
        for cut in stream.chunks(piece) {
            pair.listener.receive(cut);
        }
        assert_eq!(pair.listener.error, None);
        let mut rest = &std::mem::take(&mut pair.listener.plain)[..];
        for size in [1, 100, 16_383, 16_384, 16_385, 100_000] {
            let (now, later) = rest.split_at(size);
            assert_eq!(now, &message[..size], "pieces of {piece}");
            rest = later;
        }
        assert!(rest.is_empty());
    }
}
