//! No session is ever resumed.

use rustls::{Connection, HandshakeKind};
use ztransport_tls::{ClientAuth, ErrorKind, Filter, Options, TrustSource};

use crate::pair::{Pair, drain};
use crate::peer;
use crate::pki::{Ca, bytes, dialer_options, load};

#[test]
fn server_sends_no_session_ticket() {
    let ca = Ca::new("ca");
    let dialer = load(&dialer_options(ca.trust()));
    let mut pair = Pair::new(&dialer, &ca.issue().material());
    let hello = drain(&mut pair.dialer.filter);
    pair.listener.receive(&hello);
    let flight = drain(&mut pair.listener.filter);
    pair.dialer.receive(&flight);
    let finished = drain(&mut pair.dialer.filter);
    pair.listener.receive(&finished);
    pair.assert_established();
    assert_eq!(pair.listener.filter.pending_bytes(), 0);
}

/// The client's three connections share one session store, so it would resume a session if the
/// server allowed that.
#[test]
fn client_with_resumption_enabled_always_gets_a_full_handshake() {
    let ca = Ca::new("ca");
    let listening = ca.issue().material();
    let config = peer::client_config(&ca, &[b"zt/1"]);
    for _ in 0..3 {
        let mut listener = Filter::accept(&listening);
        let mut dialer = Connection::from(peer::dial(config.clone()));
        let outcome = peer::exchange(&mut listener, &mut Vec::new(), &mut dialer);
        assert_eq!(outcome, (None, None));
        assert_eq!(dialer.handshake_kind(), Some(HandshakeKind::Full));
        let Connection::Client(dialer) = dialer else {
            unreachable!("made by dial");
        };
        assert_eq!(dialer.tls13_tickets_received(), 0);
    }
}

/// The server in this test issues session tickets, but our client must never offer one.
#[test]
fn client_ignores_session_tickets() {
    let ca = Ca::new("ca");
    let node = ca.issue();
    let dialling = load(&dialer_options(ca.trust()));
    let config = peer::server_config(&node, &node, &[b"zt/1"]);
    for _ in 0..3 {
        let mut dialer = Filter::dial(&dialling, "localhost").unwrap();
        let mut listener = Connection::from(peer::listen_with(&config));
        let outcome = peer::exchange(&mut dialer, &mut Vec::new(), &mut listener);
        assert_eq!(outcome, (None, None));
        assert_eq!(listener.handshake_kind(), Some(HandshakeKind::Full));
    }
}

/// The client holds a ticket from before its CA was removed from the trust store.
#[test]
fn session_ticket_does_not_bypass_the_removal_of_a_ca() {
    let (old, new) = (Ca::new("old"), Ca::new("new"));
    let member = old.issue();
    let config = peer::client_config_presenting(&new, &member, &member);
    let ticket_issuer = new.issue();
    let ticket_issuer = peer::server_config(&ticket_issuer, &ticket_issuer, &[b"zt/1"]);
    obtain_tickets(
        &mut peer::dial(config.clone()).into(),
        &mut peer::listen_with(&ticket_issuer).into(),
    );
    let own = new.issue();
    for (trust, expected) in [
        (format!("{}{}", old.pem(), new.pem()), None),
        (new.pem(), Some(ErrorKind::UntrustedIssuer)),
    ] {
        let mut listener = Filter::accept(&load(&Options {
            trust: vec![TrustSource::Source(bytes(&trust))],
            client_auth: ClientAuth::Required,
            ..own.options()
        }));
        let mut dialer = Connection::from(peer::dial(config.clone()));
        let (error, _) = peer::exchange(&mut listener, &mut Vec::new(), &mut dialer);
        assert_eq!(error.map(|error| error.kind().clone()), expected);
        assert_eq!(dialer.handshake_kind(), Some(HandshakeKind::Full));
    }
}

/// Completes a handshake between two rustls connections, and asserts that the client got a ticket.
fn obtain_tickets(dialer: &mut Connection, listener: &mut Connection) {
    loop {
        let (there, back) = (peer::written(dialer), peer::written(listener));
        if there.is_empty() && back.is_empty() {
            break;
        }
        assert_eq!(peer::feed(listener, &there), None);
        assert_eq!(peer::feed(dialer, &back), None);
    }
    let Connection::Client(dialer) = dialer else {
        unreachable!("it dials");
    };
    assert!(dialer.tls13_tickets_received() > 0);
}
