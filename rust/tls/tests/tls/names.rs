//! Host name verification (RFC 9525) and validity periods.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rcgen::{CustomExtension, DnType, SanType, date_time_ymd};
use ztransport_tls::{ClientAuth, ErrorKind, Filter, Options, Profile, TrustSource};

use crate::pair::Pair;
use crate::peer;
use crate::pki::{Ca, FixedClock, bytes, dialer_options, dns, load, manual_clock};

const DAY_S: u64 = 86_400;

/// The error, if any, that a client raises when it dials `host`, and the server's certificate has
/// the subject alternative `names` and the common name `host`.
fn rejection(names: Vec<SanType>, host: &str) -> Option<ErrorKind> {
    let ca = Ca::new("ca");
    let node = ca.issue_with(|params| {
        params.subject_alt_names = names;
        params.distinguished_name.push(DnType::CommonName, host);
    });
    let dialer = load(&dialer_options(ca.trust()));
    let mut pair = Pair::to_host(&dialer, &node.material(), host);
    pair.exchange();
    pair.dialer.kind().cloned()
}

#[test]
fn dns_names_match_exactly_and_a_wildcard_matches_one_label() {
    for (name, host) in [
        ("a.example", "a.example"),
        ("a.example", "A.Example"),
        ("a.example", "a.example."),
        ("*.example.org", "a.example.org"),
        ("xn--bcher-kva.example", "xn--bcher-kva.example"),
    ] {
        assert_eq!(rejection(vec![dns(name)], host), None, "{host} by {name}");
    }
    for (name, host) in [
        ("a.example", "b.example"),
        ("a.example", "b.a.example"),
        ("*.example.org", "b.a.example.org"),
        ("*.example.org", "example.org"),
        ("*", "a"),
        ("a*.example.org", "ab.example.org"),
        ("a.*.example.org", "a.b.example.org"),
        ("127.0.0.1", "127.0.0.1"),
    ] {
        let refused = Some(ErrorKind::NameMismatch);
        assert_eq!(
            rejection(vec![dns(name)], host),
            refused,
            "{host} by {name}"
        );
    }
}

#[test]
fn ip_addresses_match_exactly_and_common_names_never_match() {
    let ip = |text: &str| SanType::IpAddress(text.parse().unwrap());
    assert_eq!(rejection(vec![ip("::1")], "::1"), None);
    assert_eq!(rejection(vec![ip("127.0.0.1")], "127.0.0.1"), None);
    let refused = Some(ErrorKind::NameMismatch);
    assert_eq!(rejection(vec![ip("::1")], "127.0.0.1"), refused);
    assert_eq!(
        rejection(vec![ip("::ffff:127.0.0.1")], "127.0.0.1"),
        refused
    );
    assert_eq!(rejection(Vec::new(), "a.example"), refused);
}

/// An empty subjectAltName extension must not make the client fall back to the common name.
#[test]
fn empty_subject_alt_name_matches_no_host() {
    let ca = Ca::new("ca");
    let node = ca.issue_with(|params| {
        let none = CustomExtension::from_oid_content(&[2, 5, 29, 17], vec![0x30, 0]);
        params.subject_alt_names = Vec::new();
        params.custom_extensions = vec![none];
        params
            .distinguished_name
            .push(DnType::CommonName, "a.example");
    });
    for profile in [Profile::Standard, Profile::Zeebe] {
        let dialer = load(&Options {
            profile,
            ..dialer_options(ca.trust())
        });
        let listener = peer::listen(&node, &node, &[b"zt/1"]);
        let mut filter = Filter::dial(&dialer, "a.example").unwrap();
        let (error, _) = peer::exchange(&mut filter, &mut Vec::new(), &mut listener.into());
        let kind = error.expect("the handshake must fail").kind().clone();
        assert!(
            matches!(kind, ErrorKind::NameMismatch | ErrorKind::BadCertificate),
            "{kind:?}"
        );
    }
}

/// Ten thousand subject alternative names nearly fill a TLS handshake message. tests/stress/abuse
/// measures the time that checking them costs.
#[test]
fn certificate_with_ten_thousand_names_is_matched_correctly() {
    let names: Vec<_> = (0..10_000).map(short_name).collect();
    let sans = || names.iter().map(|name| dns(name)).collect();
    assert_eq!(rejection(sans(), &names[9_999]), None);
    let refused = Some(ErrorKind::NameMismatch);
    assert_eq!(rejection(sans(), "zzzzz"), refused);
}

/// A four-letter name that is unique to `number`.
fn short_name(number: u32) -> String {
    let letters = (0..4).map(|index| number / 26_u32.pow(index) % 26);
    letters
        .map(|letter| char::from_u32(u32::from(b'a') + letter).unwrap())
        .collect()
}

#[test]
fn a_host_that_is_not_ascii_cannot_be_dialled() {
    let dialer = load(&dialer_options(Ca::new("ca").trust()));
    let error = Filter::dial(&dialer, "b\u{fc}cher.example").unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Configuration { .. }));
}

#[test]
fn each_handshake_checks_validity_against_the_current_clock() {
    let ca = Ca::new("ca");
    let (not_before, not_after) = (date_time_ymd(2030, 1, 1), date_time_ymd(2030, 1, 2));
    let presented = ca.issue_with(|params| {
        (params.not_before, params.not_after) = (not_before, not_after);
    });
    let noon = u64::try_from(not_before.unix_timestamp()).unwrap() + DAY_S / 2;
    let (clock, clock_seconds) = manual_clock(noon);
    let verifier = load(&Options {
        trust: vec![ca.trust()],
        client_auth: ClientAuth::Required,
        clock,
        ..ca.issue().options()
    });
    let presented = load(&Options {
        trust: vec![ca.trust()],
        client_auth: ClientAuth::Required,
        ..presented.options()
    });
    for (now, expected) in [
        (noon, None),
        (noon + DAY_S, Some(ErrorKind::CertificateExpired)),
        (noon - DAY_S, Some(ErrorKind::CertificateNotYetValid)),
        (noon, None),
    ] {
        clock_seconds.store(now, Ordering::Relaxed);
        let (mut dialling, mut listening) = (
            Pair::new(&verifier, &presented),
            Pair::new(&presented, &verifier),
        );
        dialling.exchange();
        listening.exchange();
        assert_eq!(dialling.dialer.kind().cloned(), expected, "at {now}");
        assert_eq!(listening.listener.kind().cloned(), expected, "at {now}");
    }
}

#[test]
fn validity_period_is_exact_to_the_second() {
    let ca = Ca::new("ca");
    let (not_before, not_after) = (date_time_ymd(2030, 1, 1), date_time_ymd(2031, 1, 1));
    let node = ca.issue_with(|params| {
        (params.not_before, params.not_after) = (not_before, not_after);
    });
    let seconds = |date: i64| u64::try_from(date).unwrap();
    let (not_before, not_after) = (
        seconds(not_before.unix_timestamp()),
        seconds(not_after.unix_timestamp()),
    );
    for trust in [ca.trust(), TrustSource::Source(bytes(&node.leaf))] {
        for (now, expected) in [
            (not_before - 1, Some(ErrorKind::CertificateNotYetValid)),
            (not_before, None),
            (not_after, None),
            (not_after + 1, Some(ErrorKind::CertificateExpired)),
        ] {
            let dialer = load(&Options {
                clock: Arc::new(FixedClock(now)),
                ..dialer_options(trust.clone())
            });
            let mut pair = Pair::new(&dialer, &node.material());
            pair.exchange();
            assert_eq!(pair.dialer.kind().cloned(), expected, "at {now}");
        }
    }
}

#[test]
fn unrelated_certificates_in_a_chain_neither_break_nor_grant_trust() {
    let (ca, unrelated) = (Ca::new("ca"), Ca::new("unrelated"));
    let mut node = ca.issue();
    let dialer = load(&dialer_options(ca.trust()));
    node.chain = format!("{}{}{}", node.leaf, unrelated.pem(), unrelated.issue().leaf);
    Pair::established(&dialer, &node.material());
    let mut pair = Pair::new(&load(&dialer_options(unrelated.trust())), &node.material());
    pair.exchange();
    assert_eq!(pair.dialer.kind(), Some(&ErrorKind::UntrustedIssuer));
}

#[test]
fn ip_address_in_a_dns_name_entry_is_explained_in_the_error() {
    let ca = Ca::new("ca");
    let node = ca.issue_with(|params| params.subject_alt_names = vec![dns("127.0.0.1")]);
    let dialer = load(&dialer_options(ca.trust()));
    let mut pair = Pair::to_host(&dialer, &node.material(), "127.0.0.1");
    pair.exchange();
    let error = pair.dialer.error.unwrap();
    assert_eq!(*error.kind(), ErrorKind::NameMismatch);
    let text = error.to_string();
    assert!(
        text.contains("as a DNS name") && text.contains("IP:"),
        "{text}"
    );
}
