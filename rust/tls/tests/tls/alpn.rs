//! ALPN negotiation of `zt/1` and `h2`, and peers that offer no protocol.

use ztransport_tls::{Alpn, ErrorKind, Filter, Options};

use crate::pair::drain;
use crate::peer;
use crate::pki::{Ca, dialer_options, load};

const REFUSED: [u8; 7] = [21, 3, 3, 0, 2, 2, 120];

/// Offers `protocols` to a server by ALPN. Returns the server's error, its response bytes, and the
/// client's error on reading that response.
fn offer(
    protocols: &[&[u8]],
    options: impl FnOnce(&mut Options),
) -> (Option<ErrorKind>, Vec<u8>, Option<rustls::Error>) {
    let ca = Ca::new("ca");
    let mut listening = ca.issue().options();
    options(&mut listening);
    let mut listener = Filter::accept(&load(&listening));
    let mut dialer = peer::dial(peer::client_config(&ca, protocols)).into();
    let hello = peer::written(&mut dialer);
    let error = listener.handle_input(&hello, &mut Vec::new()).err();
    let response = drain(&mut listener);
    let dialer_error = peer::feed(&mut dialer, &response);
    (
        error.map(|error| error.kind().clone()),
        response,
        dialer_error,
    )
}

#[test]
fn listener_refuses_absent_and_other_alpn_with_alert_120() {
    let offers: [&[&[u8]]; 4] = [&[], &[b"h2"], &[b"http/1.1", b"h2"], &[b"zt/2", b"zt"]];
    for protocols in offers {
        let (error, response, dialer_error) = offer(protocols, |_| {});
        assert_eq!(error, Some(ErrorKind::ALPNRefused), "{protocols:?}");
        assert_eq!(response, REFUSED);
        let alert = rustls::AlertDescription::NoApplicationProtocol;
        assert_eq!(dialer_error, Some(rustls::Error::AlertReceived(alert)));
    }
}

#[test]
fn server_accepts_zt1_among_other_alpn_offers() {
    let (error, _, dialer_error) = offer(&[b"h2", b"zt/1"], |_| {});
    assert_eq!((error, dialer_error), (None, None));
}

#[test]
fn server_selects_h2_only_when_enabled() {
    let ca = Ca::new("ca");
    let material = load(&ca.issue().options());
    let offers: [(Alpn, &[&[u8]], bool, bool); 6] = [
        (Alpn::OrHttp2, &[b"h2"], false, true),
        (Alpn::OrHttp2, &[b"h2", b"zt/1"], true, false),
        (Alpn::OrHttp2, &[], false, false),
        (Alpn::Any, &[b"h2"], false, true),
        (Alpn::Any, &[], false, false),
        (Alpn::MayBeAbsent, &[b"h2"], false, false),
    ];
    for (alpn, protocols, is_zt, is_http2) in offers {
        let mut listener = Filter::accept_with(&material, alpn);
        let mut dialer = peer::dial(peer::client_config(&ca, protocols)).into();
        let (error, _) = peer::exchange(&mut listener, &mut Vec::new(), &mut dialer);
        let is_accepted = is_zt || is_http2 || alpn == Alpn::Any;
        assert_eq!(error.is_none(), is_accepted, "{alpn:?} {protocols:?}");
        let agreed = (listener.is_alpn_agreed(), listener.is_http2_agreed());
        assert_eq!(agreed, (is_zt, is_http2), "{alpn:?} {protocols:?}");
    }
}

#[test]
fn server_with_accept_absent_alpn_still_rejects_an_offer_of_other_protocols() {
    let (error, _, dialer_error) = offer(&[], |options| options.accept_absent_alpn = true);
    assert_eq!((error, dialer_error), (None, None));
    let (error, response, _) = offer(&[b"h2"], |options| options.accept_absent_alpn = true);
    assert_eq!(error, Some(ErrorKind::ALPNRefused));
    assert_eq!(response, REFUSED);
}

#[test]
fn client_maps_alert_120_to_alpn_refused() {
    let material = Ca::new("ca").issue().material();
    let mut dialer = Filter::dial(&material, "localhost").unwrap();
    let error = dialer.handle_input(&REFUSED, &mut Vec::new()).unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::ALPNRefused);
    assert!(error.is_peer_alert());
}

/// Data queued during the handshake must not reach a server of another protocol.
#[test]
fn client_sends_no_data_to_a_server_that_does_not_select_alpn_zt1() {
    let ca = Ca::new("ca");
    let node = ca.issue();
    let mut dialer = Filter::dial(&load(&dialer_options(ca.trust())), "localhost").unwrap();
    dialer.seal(b"secret").unwrap();
    let mut listener = peer::listen(&node, &node, &[]).into();
    let (error, _) = peer::exchange(&mut dialer, &mut Vec::new(), &mut listener);
    assert_eq!(*error.unwrap().kind(), ErrorKind::ALPNRefused);
    let state = listener.process_new_packets().unwrap();
    assert_eq!(state.plaintext_bytes_to_read(), 0);
    assert!(state.peer_has_closed());
}

#[test]
fn client_without_require_alpn_accepts_a_server_without_alpn() {
    let ca = Ca::new("ca");
    let node = ca.issue();
    let dialer = load(&Options {
        require_alpn: false,
        ..dialer_options(ca.trust())
    });
    let mut dialer = Filter::dial(&dialer, "localhost").unwrap();
    dialer.seal(b"hello").unwrap();
    let mut listener = peer::listen(&node, &node, &[]).into();
    let outcome = peer::exchange(&mut dialer, &mut Vec::new(), &mut listener);
    assert_eq!(outcome, (None, None));
    assert_eq!(dialer.session().unwrap().alpn, None);
    let state = listener.process_new_packets().unwrap();
    assert_eq!(state.plaintext_bytes_to_read(), 5);
}
