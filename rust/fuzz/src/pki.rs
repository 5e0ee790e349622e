//! Keys and certificates that are the same in every run, so that the corpus stays valid.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    CrlDistributionPoint, CrlIssuingDistributionPoint, DnType, ExtendedKeyUsagePurpose, IsCa,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType, SigningKey, date_time_ymd,
};
use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;
use ztransport_tls::{ClientAuth, Options, Source, TrustSource};

/// The serial number that [`scoped_crl`] revokes.
pub const REVOKED: u64 = 0x66;
/// The distribution point of the leaves and of [`scoped_crl`].
const POINT: &str = "http://ca.example/list";
/// The AlgorithmIdentifier of Ed25519.
const ED25519: &[u8] = b"\x30\x05\x06\x03\x2b\x65\x70";

/// The CA that the node under test trusts, named `CN=ca`.
pub static CA: LazyLock<CertifiedIssuer<'static, KeyPair>> = LazyLock::new(|| {
    let mut params = named("ca", 1);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, key(1)).unwrap()
});
/// The key of the node under test.
pub static NODE_KEY: LazyLock<KeyPair> = LazyLock::new(|| key(2));
/// The key with which the peer signs its handshakes.
pub static PEER_KEY: LazyLock<KeyPair> = LazyLock::new(|| key(3));

/// A clock that stands at the start of 2030.
#[derive(Debug)]
struct Clock;

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        let since_1970 = Duration::from_secs(1_893_456_000);
        Some(UnixTime::since_unix_epoch(since_1970))
    }
}

/// The Ed25519 key whose 32 bytes are all `byte`.
fn key(byte: u8) -> KeyPair {
    let secret = element(4, &element(4, &[byte; 32]));
    let pkcs8 = element(0x30, &[b"\x02\x01\x00", ED25519, &secret].concat());
    KeyPair::try_from(pkcs8).unwrap()
}

fn named(name: &str, serial: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(serial.into());
    params
}

/// A certificate for `localhost` that satisfies every profile.
pub fn leaf(key: &KeyPair, serial: u64) -> Vec<u8> {
    let mut params = named("leaf", serial);
    params.subject_alt_names = vec![
        SanType::DnsName("localhost".try_into().unwrap()),
        SanType::URI("spiffe://fuzz/node".try_into().unwrap()),
    ];
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    params.crl_distribution_points = vec![point()];
    params.signed_by(key, &CA).unwrap().der().to_vec()
}

fn point() -> CrlDistributionPoint {
    let uris = vec![POINT.to_owned()];
    CrlDistributionPoint { uris }
}

/// The CA's list for one distribution point.
pub fn scoped_crl() -> Source {
    let params = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2040, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: Some(CrlIssuingDistributionPoint {
            distribution_point: point(),
            scope: None,
        }),
        revoked_certs: vec![RevokedCertParams {
            serial_number: REVOKED.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    Source::Bytes(params.signed_by(&CA).unwrap().der().to_vec())
}

/// The options of a node that requires certificates of the CA.
pub fn options() -> Options {
    static OWN: LazyLock<Vec<u8>> = LazyLock::new(|| leaf(&NODE_KEY, 2));
    Options {
        certificate_chain: Some(Source::Bytes(OWN.clone())),
        private_key: Some(Source::Bytes(NODE_KEY.serialize_der())),
        trust: vec![TrustSource::Source(Source::Bytes(CA.der().to_vec()))],
        client_auth: ClientAuth::Required,
        clock: Arc::new(Clock),
        groups: vec!["X25519".to_owned()],
        ..Options::default()
    }
}

/// Makes a certificate or CRL of its signed part. A fuzzer cannot guess a signature, and would
/// otherwise never reach the checks that follow it.
pub fn signed(content: &[u8], key: &KeyPair) -> Vec<u8> {
    let content = element(0x30, content);
    let signature = [vec![0], key.sign(&content).unwrap()].concat();
    element(0x30, &[&content, ED25519, &element(3, &signature)].concat())
}

/// Encodes a DER element.
fn element(tag: u8, body: &[u8]) -> Vec<u8> {
    let length = body.len().to_be_bytes();
    let length = &length[body.len().leading_zeros() as usize / 8..];
    match body.len() {
        0..0x80 => [&[tag, body.len() as u8], body].concat(),
        _ => [&[tag, 0x80 | length.len() as u8], length, body].concat(),
    }
}

/// Splits an input at each `NEXT`. Unlike length prefixes, this survives insertions.
pub fn pieces(mut input: &[u8]) -> Vec<&[u8]> {
    let mut pieces = Vec::new();
    while let Some(end) = input.windows(4).position(|window| window == b"NEXT") {
        pieces.push(&input[..end]);
        input = &input[end + 4..];
    }
    pieces.push(input);
    pieces
}
