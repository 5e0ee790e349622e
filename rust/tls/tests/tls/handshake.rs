//! Negotiated parameters, and the error kind that each handshake failure raises on both sides.

use rcgen::{ExtendedKeyUsagePurpose, SanType};
use ztransport_tls::{ClientAuth, ErrorKind, Fault, Filter, Identity, Options};

use crate::pair::Pair;
use crate::pki::{Ca, Node, dialer_options, dns, expired, load, not_yet_valid, other_host_name};

#[test]
fn session_reports_negotiated_parameters_and_server_identity() {
    let ca = Ca::new("ca");
    let dialer = load(&dialer_options(ca.trust()));
    let pair = Pair::established(&dialer, &ca.issue().material());

    let session = pair.dialer.filter.session().unwrap();
    assert_eq!(session.cipher_suite, "TLS_AES_128_GCM_SHA256");
    assert_eq!(session.group, "X25519MLKEM768");
    assert_eq!(session.alpn.as_deref(), Some(&b"zt/1"[..]));
    assert_eq!(session.peer_certificates.len(), 2);
    let identity = session.identity.unwrap();
    assert_eq!(identity.dns, ["localhost"]);
    assert_eq!(identity.ip, ["127.0.0.1"]);

    let session = pair.listener.filter.session().unwrap();
    assert_eq!(session.identity, None);
    assert_eq!(session.certificate_not_after, None);
    assert!(session.peer_certificates.is_empty());
}

#[test]
fn mutual_tls_reports_the_client_identity() {
    let ca = Ca::new("ca");
    let dialer = ca.issue_with(|params| {
        params.subject_alt_names = vec![
            dns("a.example"),
            SanType::URI("spiffe://cluster/a".try_into().unwrap()),
            SanType::IpAddress("2001:db8::1".parse().unwrap()),
            SanType::DnsName("b.example".try_into().unwrap()),
        ];
        params.not_after = rcgen::date_time_ymd(2200, 1, 1);
    });
    let listener = required(&ca.issue());
    let pair = Pair::established(&dialer.material(), &load(&listener));

    let session = pair.listener.filter.session().unwrap();
    let expected = Identity {
        dns: vec!["a.example".to_owned(), "b.example".to_owned()],
        uri: vec!["spiffe://cluster/a".to_owned()],
        ip: vec!["2001:db8::1".to_owned()],
    };
    assert_eq!(session.identity, Some(expected));
    assert_eq!(session.certificate_not_after, Some(7_258_118_400));
}

#[test]
fn configured_cipher_suite_and_key_exchange_group_are_negotiated() {
    let node = Ca::new("ca").issue();
    for (suite, group) in [
        ("TLS_AES_256_GCM_SHA384", "SECP384R1"),
        ("TLS_CHACHA20_POLY1305_SHA256", "x25519"),
        ("TLS_AES_128_GCM_SHA256", "secp256r1"),
    ] {
        let material = load(&Options {
            cipher_suites: vec![suite.to_owned()],
            groups: vec![group.to_owned()],
            ..node.options()
        });
        let pair = Pair::established(&material, &material);
        let session = pair.dialer.filter.session().unwrap();
        assert_eq!(session.cipher_suite, suite);
        assert_eq!(session.group, group.to_ascii_uppercase());
    }
}

#[test]
fn data_queued_during_the_handshake_is_delivered_once_the_handshake_completes() {
    let material = Ca::new("ca").issue().material();
    let mut pair = Pair::new(&material, &material);
    pair.dialer.filter.seal(b"first ").unwrap();
    pair.dialer.filter.seal(b"flight").unwrap();
    pair.listener.filter.seal(b"answer").unwrap();
    pair.exchange();
    pair.assert_established();
    assert_eq!(pair.listener.plain, b"first flight");
    assert_eq!(pair.dialer.plain, b"answer");
}

#[test]
fn plaintext_buffered_during_the_handshake_is_limited() {
    let material = Ca::new("ca").issue().material();
    let mut filter = Filter::dial(&material, "localhost").unwrap();
    let most = vec![0; ztransport_tls::EARLY_BYTES_MAX - 1];
    filter.seal(&most).unwrap();
    filter.seal(b"x").unwrap();
    let error = filter.seal(b"x").unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::EarlyBytesExceeded);
    assert_eq!(error.fault(), Fault::Local);
}

/// The client detects the defect in the server's certificate, and the server learns of it from the
/// client's alert.
#[test]
fn invalid_server_certificate_raises_the_right_error_on_both_sides() {
    let ca = Ca::new("ca");
    let same_name = Ca::new("ca");
    let client_only = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    };
    use ErrorKind as Kind;
    let cases = [
        (
            Ca::new("unrelated").issue(),
            Kind::UntrustedIssuer,
            Kind::UntrustedIssuer,
        ),
        (
            same_name.issue(),
            Kind::UntrustedIssuer,
            Kind::UntrustedIssuer,
        ),
        (
            ca.issue_with(expired),
            Kind::CertificateExpired,
            Kind::CertificateExpired,
        ),
        (
            ca.issue_with(not_yet_valid),
            Kind::CertificateNotYetValid,
            Kind::CertificateExpired,
        ),
        (
            ca.issue_with(other_host_name),
            Kind::NameMismatch,
            Kind::BadCertificate,
        ),
        (
            ca.issue_with(client_only),
            Kind::WrongKeyUsage,
            Kind::WrongKeyUsage,
        ),
    ];
    let dialer = load(&dialer_options(ca.trust()));
    for (node, detected, alerted) in cases {
        let mut pair = Pair::new(&dialer, &node.material());
        pair.exchange();
        assert_eq!(pair.dialer.kind(), Some(&detected));
        assert_eq!(
            pair.listener.kind(),
            Some(&alerted),
            "dialer detected {detected:?}"
        );
        assert_eq!(pair.dialer.error.unwrap().fault(), Fault::Peer);
        let alerted = pair.listener.error.unwrap();
        assert!(alerted.is_peer_alert());
        assert_eq!(alerted.fault(), Fault::Configuration);
    }
}

/// The server detects the defect in the client's certificate. In TLS 1.3 the client has finished
/// its handshake by then, so it gets the alert afterwards.
#[test]
fn invalid_client_certificate_raises_the_right_error_on_both_sides() {
    let ca = Ca::new("ca");
    use ErrorKind as Kind;
    let server_only = |params: &mut rcgen::CertificateParams| {
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    };
    let cases = [
        (
            Ca::new("unrelated").issue(),
            Kind::UntrustedIssuer,
            Kind::UntrustedIssuer,
        ),
        (
            Ca::new("ca").issue(),
            Kind::UntrustedIssuer,
            Kind::UntrustedIssuer,
        ),
        (
            ca.issue_with(expired),
            Kind::CertificateExpired,
            Kind::CertificateExpired,
        ),
        (
            ca.issue_with(not_yet_valid),
            Kind::CertificateNotYetValid,
            Kind::CertificateExpired,
        ),
        (
            ca.issue_with(server_only),
            Kind::WrongKeyUsage,
            Kind::WrongKeyUsage,
        ),
    ];
    for client_auth in [ClientAuth::Required, ClientAuth::Optional] {
        let listener = load(&Options {
            client_auth,
            ..ca.issue().options()
        });
        for (node, detected, alerted) in &cases {
            let dialer = load(&Options {
                trust: vec![ca.trust()],
                ..node.options()
            });
            let mut pair = Pair::new(&dialer, &listener);
            pair.exchange();
            assert_eq!(pair.listener.kind(), Some(detected));
            assert_eq!(
                pair.dialer.kind(),
                Some(alerted),
                "listener detected {detected:?}"
            );
            assert!(pair.listener.filter.is_handshaking());
        }
    }
}

#[test]
fn client_without_a_certificate_is_refused_only_if_client_auth_is_required() {
    let ca = Ca::new("ca");
    let dialer = load(&dialer_options(ca.trust()));

    let mut pair = Pair::new(&dialer, &load(&required(&ca.issue())));
    pair.dialer.filter.seal(b"never delivered").unwrap();
    pair.exchange();
    let expected = Some(&ErrorKind::ClientCertificateRequired);
    assert_eq!(pair.listener.kind(), expected);
    assert_eq!(pair.dialer.kind(), expected);
    assert!(pair.listener.plain.is_empty());

    let optional = Options {
        client_auth: ClientAuth::Optional,
        ..ca.issue().options()
    };
    let pair = Pair::established(&dialer, &load(&optional));
    assert_eq!(pair.listener.filter.session().unwrap().identity, None);
}

#[test]
fn client_sends_no_certificate_unless_requested() {
    let ca = Ca::new("ca");
    let pair = Pair::established(&ca.issue().material(), &ca.issue().material());
    let session = pair.listener.filter.session().unwrap();
    assert!(session.peer_certificates.is_empty());
}

#[test]
fn verify_hostname_false_skips_the_host_name_check_but_not_issuer_or_expiry() {
    let ca = Ca::new("ca");
    let lenient = load(&Options {
        verify_hostname: false,
        ..dialer_options(ca.trust())
    });
    Pair::established(&lenient, &ca.issue_with(other_host_name).material());
    for (node, expected) in [
        (Ca::new("ca").issue(), ErrorKind::UntrustedIssuer),
        (ca.issue_with(expired), ErrorKind::CertificateExpired),
    ] {
        let mut pair = Pair::new(&lenient, &node.material());
        pair.exchange();
        assert_eq!(pair.dialer.kind(), Some(&expected));
    }
}

#[test]
fn dialled_ip_address_must_be_in_the_certificate() {
    let ca = Ca::new("ca");
    let dialer = load(&dialer_options(ca.trust()));
    let listener = ca.issue().material();
    for (host, expected) in [
        ("127.0.0.1", None),
        ("127.0.0.2", Some(&ErrorKind::NameMismatch)),
        ("::1", Some(&ErrorKind::NameMismatch)),
    ] {
        let mut pair = Pair::to_host(&dialer, &listener, host);
        pair.exchange();
        assert_eq!(pair.dialer.kind(), expected, "dialling {host}");
    }
}

#[test]
fn name_mismatch_error_lists_the_certificate_names() {
    let ca = Ca::new("ca");
    let dialer = load(&dialer_options(ca.trust()));
    let listener = ca.issue_with(other_host_name).material();
    let mut pair = Pair::new(&dialer, &listener);
    pair.exchange();
    let text = pair.dialer.error.unwrap().to_string();
    assert!(
        text.contains("localhost") && text.contains("elsewhere.example"),
        "{text}"
    );
}

#[test]
fn invalid_host_name_is_a_configuration_error() {
    let material = Ca::new("ca").issue().material();
    let error = Filter::dial(&material, "not a host").unwrap_err();
    assert_eq!(error.fault(), Fault::Configuration);
}

fn required(node: &Node) -> Options {
    Options {
        client_auth: ClientAuth::Required,
        ..node.options()
    }
}

#[test]
fn no_common_key_exchange_group_is_reported_on_both_sides() {
    let ca = Ca::new("ca");
    let with = |group: &str, options: Options| {
        load(&Options {
            groups: vec![group.to_owned()],
            ..options
        })
    };
    let dialer = with("SECP384R1", dialer_options(ca.trust()));
    let mut pair = Pair::new(&dialer, &with("X25519", ca.issue().options()));
    pair.exchange();
    for end in [pair.dialer, pair.listener] {
        let error = end.error.unwrap();
        assert_eq!(*error.kind(), ErrorKind::NothingShared);
        assert!(error.to_string().contains("key exchange group"), "{error}");
    }
}
