//! Floods of KeyUpdates and empty records, which cost CPU time but carry no data.

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use rustls::{Connection, ConnectionTrafficSecrets};
use ztransport_tls::{BLANK_RECORDS_MAX, ErrorKind, Filter};

use crate::pair::drain;
use crate::peer;
use crate::pki::Ca;

struct Flood {
    listener: Filter,
    plain: Vec<u8>,
    dialer: Connection,
}

impl Flood {
    fn established() -> Self {
        let ca = Ca::new("ca");
        let mut config = peer::client_config(&ca, &[b"zt/1"]);
        config.enable_secret_extraction = true;
        let mut flood = Self {
            listener: Filter::accept(&ca.issue().material()),
            plain: Vec::new(),
            dialer: peer::dial(config).into(),
        };
        let outcome = peer::exchange(&mut flood.listener, &mut flood.plain, &mut flood.dialer);
        assert_eq!(outcome, (None, None));
        flood
    }

    fn key_updates(&mut self, count: u32) -> Vec<u8> {
        for _ in 0..count {
            self.dialer.refresh_traffic_keys().unwrap();
        }
        peer::written(&mut self.dialer)
    }

    fn data(&mut self) -> Vec<u8> {
        std::io::Write::write_all(&mut self.dialer.writer(), b"data").unwrap();
        peer::written(&mut self.dialer)
    }

    fn receive(&mut self, cipher: &[u8]) -> Option<ErrorKind> {
        let outcome = self.listener.handle_input(cipher, &mut self.plain);
        outcome.err().map(|error| error.kind().clone())
    }
}

#[test]
fn thirty_two_key_updates_in_a_row_pass_and_one_more_is_fatal() {
    let mut flood = Flood::established();
    for _ in 0..3 {
        let updates = flood.key_updates(BLANK_RECORDS_MAX);
        assert_eq!(flood.receive(&updates), None);
        let data = flood.data();
        assert_eq!(flood.receive(&data), None);
    }
    assert_eq!(flood.plain, b"datadatadata");
    let updates = flood.key_updates(BLANK_RECORDS_MAX + 1);
    assert_eq!(flood.receive(&updates), Some(ErrorKind::Protocol));
}

/// Each KeyUpdate from the client requests one in return, but the server may satisfy all these
/// requests with a single KeyUpdate before its next data.
#[test]
fn many_key_update_requests_get_one_key_update_in_response() {
    let mut flood = Flood::established();
    let updates = flood.key_updates(BLANK_RECORDS_MAX);
    assert_eq!(flood.receive(&updates), None);
    assert_eq!(flood.listener.pending_bytes(), 0);
    flood.listener.seal(b"answer").unwrap();
    let response = drain(&mut flood.listener);
    let overhead = ztransport_tls::RECORD_OVERHEAD_BYTES;
    assert_eq!(response.len(), (overhead + 5) + (overhead + 6));
    assert_eq!(peer::feed(&mut flood.dialer, &response), None);
}

/// The KeyUpdates and the empty records each stay within rustls' own limit, so only the filter's
/// limit on their sum can fail the connection.
#[test]
fn key_updates_and_empty_records_count_towards_the_same_flood_limit() {
    for (empty, expected) in [(12, None), (13, Some(ErrorKind::Protocol))] {
        let mut flood = Flood::established();
        let mut records = flood.key_updates(20);
        let secrets = flood.dialer.dangerous_extract_secrets().unwrap();
        records.extend(empty_records(&secrets.tx, empty));
        flood.dialer = peer::dial(peer::client_config(&Ca::new("unused"), &[])).into();
        assert_eq!(flood.receive(&records), expected);
    }
}

#[test]
fn close_notify_does_not_count_towards_the_limit_on_records_without_data() {
    let mut flood = Flood::established();
    let mut records = flood.key_updates(BLANK_RECORDS_MAX);
    flood.dialer.send_close_notify();
    records.extend(peer::written(&mut flood.dialer));
    assert_eq!(flood.receive(&records), None);
    assert_eq!(flood.listener.handle_end(), Ok(()));
}

/// Encrypts `count` empty application data records, starting at sequence number `first` (RFC 8446
/// sections 5.2 and 5.3).
fn empty_records((first, secrets): &(u64, ConnectionTrafficSecrets), count: u64) -> Vec<u8> {
    let ConnectionTrafficSecrets::Aes128Gcm { key, iv } = secrets else {
        panic!("the test's only cipher suite is AES-128-GCM");
    };
    let key = LessSafeKey::new(UnboundKey::new(&AES_128_GCM, key.as_ref()).unwrap());
    let mut records = Vec::new();
    for sequence in *first..*first + count {
        let mut nonce: [u8; 12] = iv.as_ref().try_into().unwrap();
        for (byte, mask) in nonce[4..].iter_mut().zip(sequence.to_be_bytes()) {
            *byte ^= mask;
        }
        let header = [23, 3, 3, 0, 17];
        let mut body = vec![23];
        let nonce = Nonce::assume_unique_for_key(nonce);
        key.seal_in_place_append_tag(nonce, Aad::from(header), &mut body)
            .unwrap();
        records.extend(header);
        records.extend(body);
    }
    records
}
