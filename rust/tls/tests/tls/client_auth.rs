//! The reasons for which a server rejects a client's authentication.

use ztransport_tls::{ClientAuth, Error, ErrorKind, Filter, Options};

use crate::peer;
use crate::pki::{Ca, load};

#[test]
fn missing_certificate_wrong_key_and_denied_identity_raise_distinct_errors() {
    let ca = Ca::new("ca");
    let mutual_tls = Options {
        client_auth: ClientAuth::Required,
        ..ca.issue().options()
    };
    let listed = Options {
        allowed_identities: vec!["*.example".to_owned()],
        ..ca.issue().options()
    };
    let (presented, other) = (ca.issue(), ca.issue());
    // In TLS 1.3, a client without a certificate sends an empty Certificate message.
    let anonymous = peer::client_config(&ca, &[b"zt/1"]);
    let wrong_key = peer::client_config_presenting(&ca, &presented, &other);
    let unlisted = peer::client_config_presenting(&ca, &presented, &presented);
    for (listening, dialling, expected, words) in [
        (
            &mutual_tls,
            anonymous,
            ErrorKind::ClientCertificateRequired,
            "none was given",
        ),
        (
            &mutual_tls,
            wrong_key,
            ErrorKind::BadCertificate,
            "does not prove that it has the key",
        ),
        (
            &listed,
            unlisted,
            ErrorKind::IdentityNotAllowed,
            "localhost",
        ),
    ] {
        let error = refusal(listening, dialling);
        assert_eq!(*error.kind(), expected);
        assert!(error.to_string().contains(words), "{error}");
    }
}

fn refusal(listening: &Options, dialling: rustls::ClientConfig) -> Error {
    let mut listener = Filter::accept(&load(listening));
    let mut dialer = peer::dial(dialling).into();
    let (error, alerted) = peer::exchange(&mut listener, &mut Vec::new(), &mut dialer);
    assert!(matches!(alerted, Some(rustls::Error::AlertReceived(_))));
    error.unwrap()
}
