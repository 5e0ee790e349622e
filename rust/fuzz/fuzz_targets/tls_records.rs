//! Feeds arbitrary bytes to a TLS filter before authentication, which they must never complete.
//!
//! The first byte of the input selects the role, the ALPN mode, and whether the rest is a raw byte
//! stream or the content of records under the handshake key, which any stranger can obtain. The
//! second byte is the size of each read.
#![no_main]

use std::sync::{Arc, LazyLock, OnceLock};

use aws_lc_rs::aead::{AES_128_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};
use libfuzzer_sys::fuzz_target;
use rustls::KeyLog;
use ztransport_fuzz::{peer, pki};
use ztransport_tls::{Alpn, Filter, Material};

const MODES: [Alpn; 4] = [Alpn::Expected, Alpn::OrHttp2, Alpn::Any, Alpn::Http1];
const TAG_BYTES: usize = 16;

static MATERIAL: LazyLock<Arc<Material>> =
    LazyLock::new(|| Material::load(&pki::options()).unwrap());

/// Records the peer's secret that has this label.
#[derive(Debug)]
struct Secret(&'static str, OnceLock<Vec<u8>>);

impl KeyLog for Secret {
    fn log(&self, label: &str, _: &[u8], secret: &[u8]) {
        if label == self.0 {
            self.1.get_or_init(|| secret.to_vec());
        }
    }
}

struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

/// HKDF-Expand-Label (RFC 8446 section 7.1).
fn expand<const N: usize>(secret: &[u8], label: &[u8]) -> [u8; N] {
    let info = [&[0, N as u8, label.len() as u8], label, &[0]];
    let (secret, mut output) = (Prk::new_less_safe(HKDF_SHA256, secret), [0; N]);
    let expanded = secret.expand(&info, Length(N)).unwrap();
    expanded.fill(&mut output).unwrap();
    output
}

/// Encrypts a record whose `content` ends with its type (RFC 8446 section 5.2).
fn seal(secret: &[u8], number: u8, content: &[u8]) -> Vec<u8> {
    let key = UnboundKey::new(&AES_128_GCM, &expand::<16>(secret, b"tls13 key")).unwrap();
    let mut nonce = expand::<12>(secret, b"tls13 iv");
    nonce[11] ^= number;
    let [high, low] = ((content.len() + TAG_BYTES) as u16).to_be_bytes();
    let (header, mut body) = ([23, 3, 3, high, low], content.to_vec());
    let (nonce, aad) = (Nonce::assume_unique_for_key(nonce), Aad::from(header));
    (LessSafeKey::new(key).seal_in_place_append_tag(nonce, aad, &mut body)).unwrap();
    [&header[..], &body].concat()
}

/// Runs a key exchange. Returns the filter, and `contents` as the records that it expects next.
fn after_key_exchange(is_listener: bool, contents: &[u8]) -> (Filter, Vec<u8>) {
    let label = match is_listener {
        true => "CLIENT_HANDSHAKE_TRAFFIC_SECRET",
        false => "SERVER_HANDSHAKE_TRAFFIC_SECRET",
    };
    let secret = Arc::new(Secret(label, OnceLock::new()));
    let (mut filter, mut peer) = peer::pair(&MATERIAL, is_listener, Vec::new(), secret.clone());
    let flight = peer::flight(&mut filter, &mut peer);
    let hello = &flight[..5 + usize::from(u16::from_be_bytes([flight[3], flight[4]]))];
    filter.handle_input(hello, &mut Vec::new()).unwrap();
    peer::flight(&mut filter, &mut peer);
    let records = (0..=u8::MAX).zip(pki::pieces(contents));
    let records = records.flat_map(|(number, one)| seal(secret.1.get().unwrap(), number, one));
    (filter, records.collect())
}

fuzz_target!(|data: &[u8]| {
    let [choice, size, bytes @ ..] = data else {
        return;
    };
    let (is_listener, alpn) = (choice & 1 != 0, MODES[usize::from(choice >> 2 & 3)]);
    let (mut filter, input) = match (choice & 2 != 0, is_listener) {
        (true, _) => after_key_exchange(is_listener, bytes),
        (false, true) => (Filter::accept_with(&MATERIAL, alpn), bytes.to_vec()),
        (false, false) => {
            let filter = Filter::dial_with(&MATERIAL, "localhost", alpn);
            (filter.unwrap(), bytes.to_vec())
        }
    };
    let (mut plain, mut failure) = (Vec::new(), None);
    for read in input.chunks(usize::from(*size) + 1) {
        let error = filter.handle_input(read, &mut plain).err();
        assert!(failure.is_none() || failure == error, "an error is final");
        failure = error;
        peer::drain(&mut filter);
    }
    assert!(plain.is_empty() && filter.is_handshaking() && !filter.is_peer_authenticated());
    // The message is logged, so a stranger must not be able to start a line with it.
    assert!(failure.is_none_or(|error| !error.to_string().contains(char::is_control)));
    filter.cancel_handshake();
    let _ = filter.handle_end();
    filter.close();
    peer::drain(&mut filter);
});
