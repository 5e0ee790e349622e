//! Closing a connection: `close_notify`, truncation and handshake timeouts.

use ztransport_tls::{Error, ErrorKind, Fault, Filter};

use crate::pair::{Pair, drain};
use crate::pki::{Ca, Node};

fn established(node: &Node) -> Pair {
    let material = node.material();
    Pair::established(&material, &material)
}

#[test]
fn eof_after_close_notify_is_not_an_error() {
    let mut pair = established(&Ca::new("ca").issue());
    pair.dialer.filter.seal(b"last words").unwrap();
    pair.dialer.filter.close();
    pair.dialer.filter.close();
    pair.exchange();
    assert_eq!(pair.listener.plain, b"last words");
    assert!(pair.listener.filter.peer_has_closed());
    assert_eq!(pair.listener.filter.handle_end(), Ok(()));
}

#[test]
fn receiver_of_close_notify_can_still_send_data() {
    let mut pair = established(&Ca::new("ca").issue());
    pair.dialer.filter.close();
    pair.exchange();
    pair.listener.filter.seal(b"answer").unwrap();
    pair.listener.filter.close();
    pair.exchange();
    assert_eq!(pair.dialer.plain, b"answer");
    assert_eq!(pair.dialer.filter.handle_end(), Ok(()));
    let error = pair.dialer.filter.seal(b"too late").unwrap_err();
    assert_eq!(*error.kind(), ErrorKind::Closed);
}

#[test]
fn input_after_close_notify_is_ignored() {
    let mut pair = established(&Ca::new("ca").issue());
    pair.dialer.filter.close();
    let mut bytes = drain(&mut pair.dialer.filter);
    bytes.extend(b"anything at all");
    pair.listener.receive(&bytes);
    pair.listener.receive(b"and more of it");
    assert_eq!(pair.listener.error, None);
    assert!(pair.listener.plain.is_empty());
    assert_eq!(pair.listener.filter.handle_end(), Ok(()));
}

/// Truncation attack: cuts a stream of three records and a `close_notify` at every offset.
#[test]
fn eof_without_close_notify_is_a_truncation_error_at_every_offset() {
    let node = Ca::new("ca").issue();
    let payloads: [&[u8]; 3] = [b"one", &[2; 300], b"three"];
    let mut pair = established(&node);
    for payload in payloads {
        pair.dialer.filter.seal(payload).unwrap();
    }
    pair.dialer.filter.close();
    let length = drain(&mut pair.dialer.filter).len();
    let overhead = ztransport_tls::RECORD_OVERHEAD_BYTES;
    for cut in 0..=length {
        let mut pair = established(&node);
        let mut stream = Vec::new();
        for payload in payloads {
            pair.dialer.filter.seal(payload).unwrap();
        }
        pair.dialer.filter.close();
        stream.extend(drain(&mut pair.dialer.filter));
        pair.listener.receive(&stream[..cut]);

        let mut whole = Vec::new();
        let mut end = 0;
        for payload in payloads {
            end += payload.len() + overhead;
            whole.extend_from_slice(if end <= cut { payload } else { &[] });
        }
        assert_eq!(pair.listener.plain, whole, "cut at {cut}");
        let expected = match cut == length {
            true => Ok(()),
            false => Err(Error::from(ErrorKind::Truncated)),
        };
        assert_eq!(pair.listener.filter.handle_end(), expected, "cut at {cut}");
    }
}

#[test]
fn eof_during_the_handshake_is_a_truncation_error() {
    let material = Ca::new("ca").issue().material();
    let mut fresh = [
        Filter::accept(&material),
        Filter::dial(&material, "localhost").unwrap(),
    ];
    for filter in &mut fresh {
        let error = filter.handle_end().unwrap_err();
        assert_eq!(error.fault(), Fault::Closed);
        assert_eq!(filter.seal(b"x"), Err(error));
    }
}

#[test]
fn tampered_record_is_refused_with_an_alert() {
    let mut pair = established(&Ca::new("ca").issue());
    pair.dialer.filter.seal(b"payload").unwrap();
    let mut record = drain(&mut pair.dialer.filter);
    record[9] ^= 1;
    pair.listener.receive(&record);
    assert_eq!(pair.listener.kind(), Some(&ErrorKind::Protocol));
    assert!(pair.listener.plain.is_empty());
    let alert = drain(&mut pair.listener.filter);
    pair.dialer.receive(&alert);
    assert_eq!(pair.dialer.kind(), Some(&ErrorKind::PeerAlert(20)));
}

#[test]
fn server_closed_before_the_client_hello_never_completes_the_handshake() {
    let material = Ca::new("ca").issue().material();
    let mut pair = Pair::new(&material, &material);
    pair.listener.filter.close();
    pair.exchange();
    assert!(pair.listener.filter.is_handshaking());
    assert_eq!(pair.listener.error, None);
    assert!(pair.dialer.filter.handle_end().is_err());
}

/// Before the ServerHello no key exists, so the server sends only an unencrypted `user_canceled`
/// alert (90).
#[test]
fn timeout_before_server_hello_sends_user_canceled() {
    let material = Ca::new("ca").issue().material();
    let mut pair = Pair::new(&material, &material);
    let hello = drain(&mut pair.dialer.filter);
    pair.listener.receive(&hello[..hello.len() / 2]);
    pair.listener.filter.cancel_handshake();
    let alert = drain(&mut pair.listener.filter);
    assert_eq!(alert, [21, 3, 3, 0, 2, 2, 90]);
    pair.listener.receive(&hello[hello.len() / 2..]);
    pair.dialer.receive(&alert);
    for end in [&pair.listener, &pair.dialer] {
        assert_eq!(end.kind(), Some(&ErrorKind::HandshakeTimeout));
    }
    let error = pair.dialer.error.unwrap();
    assert!(error.is_peer_alert() && error.cause().contains("was cancelled"));
}

/// After ServerHello, rustls cannot send a chosen alert, so the client sees a clean close without
/// data.
#[test]
fn timeout_after_server_hello_sends_close_notify() {
    let material = Ca::new("ca").issue().material();
    let mut pair = Pair::new(&material, &material);
    pair.listener.receive(&drain(&mut pair.dialer.filter));
    pair.listener.filter.cancel_handshake();
    pair.listener.filter.close();
    pair.dialer.receive(&drain(&mut pair.listener.filter));
    assert_eq!(pair.dialer.error, None);
    assert!(pair.dialer.filter.peer_has_closed() && pair.dialer.plain.is_empty());
    assert!(pair.listener.filter.is_handshaking());
}
