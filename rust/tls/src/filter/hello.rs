//! The server's check of the ClientHello.
//!
//! ALPN is checked here, before any cryptography, because rustls accepts a client that offers none.
//! That would allow cross-protocol attacks (RFC 9325 section 3.8).

use std::sync::Arc;

use rustls::server::{Accepted, AcceptedAlert, Acceptor, ClientHello};
use rustls::{CipherSuite, Connection, ServerConfig};

use crate::config::{ALPN_HTTP1, ALPN_HTTP2, ALPN_PROTOCOL, Alpn};
use crate::error::{Error, ErrorKind};
use crate::material::Material;

// TLS alert codes (RFC 8446 section 6). These alerts are sent unencrypted, because no key exists
// before the ServerHello.
const ALERT_UNEXPECTED_MESSAGE: u8 = 10;
const ALERT_DECODE_ERROR: u8 = 50;
const ALERT_INTERNAL_ERROR: u8 = 80;
const ALERT_USER_CANCELED: u8 = 90;
const ALERT_NO_APPLICATION_PROTOCOL: u8 = 120;

/// The reason for rejecting a client, and the alert record to send to it.
pub(crate) struct Refusal {
    pub(crate) error: Error,
    pub(crate) alert: Vec<u8>,
}

impl Refusal {
    fn new(error: impl Into<Error>, alert: u8) -> Self {
        Self {
            error: error.into(),
            alert: vec![21, 3, 3, 0, 2, 2, alert],
        }
    }

    /// Rejects a client that does not speak TLS.
    pub(crate) fn plaintext() -> Self {
        Self::new(ErrorKind::PlaintextPeer, ALERT_UNEXPECTED_MESSAGE)
    }

    /// Rejects a client that is too slow. TLS has no timeout alert, so this uses `user_canceled`,
    /// which means a reason other than a protocol failure (RFC 8446 section 6.1).
    pub(crate) fn timeout() -> Self {
        Self::new(ErrorKind::HandshakeTimeout, ALERT_USER_CANCELED)
    }

    fn from_rustls(error: rustls::Error, mut alert: AcceptedAlert) -> Self {
        let mut refusal = Self::new(error, ALERT_DECODE_ERROR);
        let mut chosen = Vec::new();
        // Prefer the alert that rustls chose, but for some errors it has none. Writing the alert to
        // memory cannot fail.
        if alert.write_all(&mut chosen).is_ok() && !chosen.is_empty() {
            refusal.alert = chosen;
        }
        refusal
    }
}

/// Checks the ClientHello and creates the server connection. Returns `None` while the ClientHello
/// is incomplete.
pub(crate) fn accept(
    acceptor: &mut Acceptor,
    material: &Material,
    alpn: Alpn,
) -> Result<Option<Connection>, Refusal> {
    let accepted = match acceptor.accept() {
        Ok(None) => return Ok(None),
        Ok(Some(accepted)) => accepted,
        Err((error, alert)) => return Err(Refusal::from_rustls(error, alert)),
    };
    let mut config = server_config(material)?;
    if let Err(refusal) = check_alpn(&accepted, material.accept_absent_alpn, alpn) {
        if alpn != Alpn::Unchecked {
            return Err(refusal);
        }
        // rustls refuses a client that offers only other protocols, unless it has none to select.
        Arc::make_mut(&mut config).alpn_protocols.clear();
    }
    if alpn.accepts_http2() {
        Arc::make_mut(&mut config)
            .alpn_protocols
            .push(ALPN_HTTP2.to_vec());
    }
    if alpn == Alpn::Http1 {
        Arc::make_mut(&mut config).alpn_protocols = vec![ALPN_HTTP1.to_vec()];
    }
    match accepted.into_connection(config) {
        Ok(connection) => Ok(Some(connection.into())),
        Err((error, alert)) => Err(Refusal::from_rustls(error, alert)),
    }
}

fn server_config(material: &Material) -> Result<Arc<ServerConfig>, Refusal> {
    let reason = "is needed to accept TLS connections";
    let missing = || Error::configuration("certificate_chain", reason);
    let config = material.server.clone();
    config.ok_or_else(|| Refusal::new(missing(), ALERT_INTERNAL_ERROR))
}

fn check_alpn(accepted: &Accepted, may_be_absent: bool, alpn: Alpn) -> Result<(), Refusal> {
    let is_ours = |offer| match alpn {
        Alpn::Http1 => offer == ALPN_HTTP1,
        _ => offer == ALPN_PROTOCOL || alpn.accepts_http2() && offer == ALPN_HTTP2,
    };
    let hello = accepted.client_hello();
    let is_acceptable = match hello.alpn() {
        // A client without TLS 1.3 passes the ALPN check, so that rustls rejects its version, which
        // is the more useful error.
        _ if !offers_tls13(&hello) => true,
        Some(mut offers) => offers.any(is_ours),
        None => may_be_absent || alpn.may_be_absent(),
    };
    match is_acceptable {
        true => Ok(()),
        false => Err(Refusal::new(
            ErrorKind::ALPNRefused,
            ALERT_NO_APPLICATION_PROTOCOL,
        )),
    }
}

/// Whether the client offers a TLS 1.3 cipher suite, 0x13xx (RFC 8446 appendix B.4).
fn offers_tls13(hello: &ClientHello<'_>) -> bool {
    let is_tls13 = |suite: &CipherSuite| u16::from(*suite) >> 8 == 0x13;
    hello.cipher_suites().iter().any(is_tls13)
}
