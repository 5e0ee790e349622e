//! The TLS state of one connection, which turns ciphertext into plaintext and back without I/O.

pub(crate) mod copies;
pub(crate) mod framing;
pub(crate) mod hello;
pub(crate) mod plaintext;
pub(crate) mod recheck;
pub(crate) mod sealing;

use std::io::{self, Write};
use std::sync::Arc;
use std::{fmt, mem};

use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use rustls::{ClientConnection, Connection};

use crate::anchors::named_trust::NamedTrust;
use crate::config::{ALPN_HTTP2, ALPN_PROTOCOL, Alpn};
use crate::error::{Error, ErrorKind};
use crate::filter::copies::Ciphertext;
use crate::filter::framing::{Framing, HEADER_BYTES};
use crate::filter::hello::Refusal;
use crate::filter::plaintext::take_plaintext;
use crate::filter::sealing::{RECORD_OVERHEAD_BYTES, Sealing};
use crate::material::{Material, Policy};
use crate::session::Session;
use crate::verify::path::VerifiedIssuers;
use crate::verify::verifier_state;
use crate::x509::purpose::Purpose;

/// Maximum number of consecutive records without application data after the handshake. This limits
/// floods of KeyUpdates and empty records, which cost the receiver CPU time.
pub const BLANK_RECORDS_MAX: u32 = 32;

/// Maximum plaintext buffered while the handshake is in progress, in bytes.
pub const EARLY_BYTES_MAX: usize = 4 << 20;

/// The size of rustls's read buffer, unless a larger record has made it grow.
const READ_BUFFER_BYTES: usize = 4 * 1024;

/// A source that has no bytes yet. An empty slice would mean the end of the input.
struct NoInput;

impl io::Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

/// The TLS state of one connection, without I/O.
///
/// Pass the bytes read from the socket to [`handle_input`](Self::handle_input), and call
/// [`handle_end`](Self::handle_end) at end of file. After every call, use
/// [`write_to`](Self::write_to) until [`pending_bytes`](Self::pending_bytes) is zero, since any
/// call may queue handshake messages or alerts.
///
/// The first error is final: every later call that can fail returns it again.
pub struct Filter {
    pub(crate) stage: Stage,
    /// `None` after the handshake, so that a reload frees the CRLs that it replaces.
    material: Option<Arc<Material>>,
    pub(crate) policy: Arc<Policy>,
    /// The CAs on the verified certification path of the peer's certificate, kept for later
    /// revocation checks. `None` if the peer presented no certificate.
    pub(crate) issuers: Option<VerifiedIssuers>,
    /// The named pins and CAs of the latest material that did not withdraw its trust in the peer.
    pub(crate) named_trust: Arc<NamedTrust>,
    /// The host that a client has dialled; `None` on a server.
    pub(crate) host: Option<ServerName<'static>>,
    /// An alias of the dialled host, which the server's certificate may match instead.
    pub(crate) known_as: Option<Arc<str>>,
    alpn: Alpn,
    framing: Framing,
    /// How many of the connection's first two bytes have been found to match a TLS record header.
    /// These two bytes reveal a peer that speaks plaintext.
    checked_prefix_bytes: usize,
    established: bool,
    closing: bool,
    peer_has_closed: bool,
    /// Plaintext that was submitted during the handshake, to be encrypted once it completes.
    early: Vec<u8>,
    /// An alert to send when the ClientHello is rejected, before a rustls connection exists.
    unencrypted_alert: Vec<u8>,
    sealing: Sealing,
    /// Consecutive records without application data, 0 to [`BLANK_RECORDS_MAX`].
    blank_records: u32,
    failure: Option<Error>,
}

pub(crate) enum Stage {
    /// A server is waiting for the complete ClientHello.
    Accepting(Box<Acceptor>),
    /// The rustls connection exists; its handshake may still be in progress.
    Open(Box<Connection>),
    /// A server rejected the ClientHello, or was closed before it arrived.
    Refused,
}

impl Filter {
    /// Starts a client connection and queues its ClientHello. The server's certificate must be
    /// valid for `host`, a DNS name or an IP address without port.
    ///
    /// # Errors
    /// [`ErrorKind::Configuration`] if `host` is neither.
    pub fn dial(material: &Arc<Material>, host: &str) -> Result<Self, Error> {
        Self::dial_with(material, host, Alpn::Expected)
    }

    /// Like [`dial`](Self::dial), but `alpn` selects the protocols to offer.
    ///
    /// # Errors
    /// [`ErrorKind::Configuration`] if `host` is neither a DNS name nor an IP address.
    pub fn dial_with(material: &Arc<Material>, host: &str, alpn: Alpn) -> Result<Self, Error> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| Error::configuration(host, "is neither a DNS name nor an IP address"))?;
        let mut config = match alpn.may_be_absent() {
            false => material.client.clone(),
            true => material.client_without_alpn.clone(),
        };
        if alpn == Alpn::Http2 {
            Arc::make_mut(&mut config).alpn_protocols = vec![ALPN_HTTP2.to_vec()];
        }
        let connection = ClientConnection::new(config, name.clone())?;
        let mut filter = Self::new(material, alpn, Stage::Refused);
        filter.host = Some(name);
        filter.open(connection.into())?;
        Ok(filter)
    }

    /// Starts a server connection. If `material` has no server certificate, the handshake fails
    /// when the ClientHello arrives.
    pub fn accept(material: &Arc<Material>) -> Self {
        Self::accept_with(material, Alpn::Expected)
    }

    /// Like [`accept`](Self::accept), but `alpn` selects the protocols to accept.
    pub fn accept_with(material: &Arc<Material>, alpn: Alpn) -> Self {
        Self::new(material, alpn, Stage::Accepting(Box::default()))
    }

    fn new(material: &Arc<Material>, alpn: Alpn, stage: Stage) -> Self {
        Self {
            stage,
            material: Some(material.clone()),
            policy: material.policy.clone(),
            issuers: None,
            named_trust: material.trust.anchors.named.clone(),
            host: None,
            known_as: None,
            alpn,
            framing: Framing::default(),
            checked_prefix_bytes: 0,
            established: false,
            closing: false,
            peer_has_closed: false,
            early: Vec::new(),
            unencrypted_alert: Vec::new(),
            sealing: Sealing::new(material.rekey_records),
            blank_records: 0,
            failure: None,
        }
    }

    /// Consumes all of `cipher` and appends the decrypted data to `plain`. Input after the peer's
    /// `close_notify` is ignored (RFC 8446 section 6.1).
    ///
    /// # Errors
    /// Any handshake or record error, all of which are fatal. `plain` keeps the data decrypted
    /// before it, and an alert may be queued for writing.
    pub fn handle_input(&mut self, cipher: &[u8], plain: &mut Vec<u8>) -> Result<(), Error> {
        self.check_failure()?;
        self.decrypt_records(cipher, plain)
            .inspect_err(|error| self.failure = Some(error.clone()))
    }

    /// Handles end of file on the socket.
    ///
    /// # Errors
    /// [`ErrorKind::Truncated`] unless the peer sent `close_notify` first, or an earlier fatal
    /// error.
    pub fn handle_end(&mut self) -> Result<(), Error> {
        self.check_failure()?;
        if self.peer_has_closed {
            return Ok(());
        }
        let error = Error::from(ErrorKind::Truncated);
        self.failure = Some(error.clone());
        Err(error)
    }

    /// Encrypts `plain` into records and queues them, updating the traffic key when due. Every call
    /// starts a new record, so few large calls are cheaper than many small ones. During the
    /// handshake, up to [`EARLY_BYTES_MAX`] are buffered and encrypted when it completes.
    ///
    /// # Errors
    /// [`ErrorKind::Closed`] after [`close`](Self::close), [`ErrorKind::EarlyBytesExceeded`], or an
    /// earlier fatal error. None of `plain` is queued in these cases.
    pub fn seal(&mut self, plain: &[u8]) -> Result<(), Error> {
        self.check_failure()?;
        if self.closing {
            return Err(ErrorKind::Closed.into());
        }
        if let (true, Stage::Open(connection)) = (self.established, &mut self.stage) {
            return self.sealing.seal(connection, plain);
        }
        if self.early.len() + plain.len() > EARLY_BYTES_MAX {
            return Err(ErrorKind::EarlyBytesExceeded.into());
        }
        self.early.extend_from_slice(plain);
        Ok(())
    }

    /// Writes queued ciphertext with one vectored write. Returns the bytes written, 0 if none are
    /// queued.
    ///
    /// # Errors
    /// Any error of `io`. The data then stays queued.
    pub fn write_to(&mut self, io: &mut dyn Write) -> io::Result<usize> {
        match &mut self.stage {
            Stage::Open(connection) => self.sealing.write_to(connection, io),
            _ if self.unencrypted_alert.is_empty() => Ok(0),
            _ => {
                let written = io.write(&self.unencrypted_alert)?;
                self.unencrypted_alert.drain(..written);
                Ok(written)
            }
        }
    }

    /// The number of bytes queued for writing. Zero is exact; other values may be off by one alert
    /// or KeyUpdate.
    pub fn pending_bytes(&self) -> usize {
        match &self.stage {
            Stage::Open(connection) => self.sealing.queued(connection),
            _ => self.unencrypted_alert.len(),
        }
    }

    /// Whether the handshake, including verification of the peer's certificate, is incomplete.
    pub fn is_handshaking(&self) -> bool {
        !self.established
    }

    /// Whether the peer's `close_notify` has arrived: it will send nothing more.
    pub fn peer_has_closed(&self) -> bool {
        self.peer_has_closed
    }

    /// Queues `close_notify` after the data already sealed. Plaintext buffered during the handshake
    /// is dropped. The peer may continue to send.
    pub fn close(&mut self) {
        if mem::replace(&mut self.closing, true) || self.failure.is_some() {
            return;
        }
        self.early = Vec::new();
        match &mut self.stage {
            Stage::Open(connection) => self.sealing.close(connection),
            _ => self.stage = Stage::Refused,
        }
    }

    /// Cancels a server's handshake after a timeout. Until the ClientHello is complete, this queues
    /// a `user_canceled` alert. Later it does nothing, because rustls cannot send a chosen alert;
    /// the caller's [`close`](Self::close) then sends `close_notify`.
    pub fn cancel_handshake(&mut self) {
        if let Stage::Accepting(_) = self.stage {
            self.failure = Some(self.refuse(Refusal::timeout()));
        }
    }

    /// Whether the handshake agreed on `zt/1`.
    pub fn is_alpn_agreed(&self) -> bool {
        match &self.stage {
            Stage::Open(connection) => connection.alpn_protocol() == Some(ALPN_PROTOCOL),
            _ => false,
        }
    }

    /// Whether the handshake agreed on `h2`.
    pub fn is_http2_agreed(&self) -> bool {
        match &self.stage {
            Stage::Open(connection) => connection.alpn_protocol() == Some(ALPN_HTTP2),
            _ => false,
        }
    }

    /// The negotiated parameters and the peer's identity; `None` during the handshake.
    pub fn session(&self) -> Option<Session> {
        let (Stage::Open(connection), true) = (&self.stage, self.established) else {
            return None;
        };
        let mut session = Session::read(connection)?;
        if self.is_peer_public() {
            session.public_identity = session.identity.take();
            session.peer_certificates.clear();
        }
        if let Connection::Server(listener) = &**connection {
            let name = listener.server_name();
            session.server_name = name.map(str::to_owned);
            session.own_subject = self.policy.by_name.subject_for(name).map(str::to_owned);
        }
        Some(session)
    }

    fn check_failure(&self) -> Result<(), Error> {
        self.failure.clone().map_or(Ok(()), Err)
    }
}

/// Processing of received records.
impl Filter {
    fn decrypt_records(&mut self, mut cipher: &[u8], plain: &mut Vec<u8>) -> Result<(), Error> {
        self.check_tls_prefix(cipher)?;
        let is_large = cipher.len() > READ_BUFFER_BYTES;
        while !cipher.is_empty() && !self.peer_has_closed {
            let (taken, complete) = self.framing.advance(cipher);
            let (record, rest) = cipher.split_at(taken);
            let end = self.feed(record)?;
            let _spacer = complete.then(|| self.spacer(end));
            // A trailing partial record is processed too, because its header may already be
            // invalid.
            if complete || rest.is_empty() {
                self.process(complete, plain)?;
            }
            cipher = rest;
        }
        if is_large && let Stage::Open(connection) = &mut self.stage {
            // rustls shrinks its read buffer only when a read begins, even one that then fails.
            let _ = connection.read_tls(&mut NoInput);
        }
        Ok(())
    }

    /// Detects a plaintext peer by its first two bytes. A TLS record starts with a content type of
    /// 20 to 23 and the major version 3.
    fn check_tls_prefix(&mut self, cipher: &[u8]) -> Result<(), Error> {
        for byte in cipher.iter().take(2 - self.checked_prefix_bytes) {
            let is_tls = match self.checked_prefix_bytes {
                0 => (20..=23).contains(byte),
                _ => *byte == 3,
            };
            if !is_tls {
                return Err(self.refuse_plaintext());
            }
            self.checked_prefix_bytes += 1;
        }
        Ok(())
    }

    /// Fails the connection to a plaintext peer. Only a server queues an alert; a client has
    /// already sent its ClientHello.
    fn refuse_plaintext(&mut self) -> Error {
        match self.stage {
            Stage::Accepting(_) => self.refuse(Refusal::plaintext()),
            _ => ErrorKind::PlaintextPeer.into(),
        }
    }

    fn process_hello(&mut self) -> Result<(), Error> {
        let (Stage::Accepting(acceptor), Some(material)) = (&mut self.stage, &self.material) else {
            return Ok(());
        };
        match hello::accept(acceptor, material, self.alpn) {
            Ok(None) => Ok(()),
            Ok(Some(connection)) => self.open(connection),
            Err(refusal) => Err(self.refuse(refusal)),
        }
    }

    fn refuse(&mut self, refusal: Refusal) -> Error {
        self.stage = Stage::Refused;
        self.unencrypted_alert = refusal.alert;
        refusal.error
    }

    fn open(&mut self, mut connection: Connection) -> Result<(), Error> {
        // Disable rustls' limit on buffered output, which would truncate a message. The filter's
        // caller limits how much it queues.
        connection.set_buffer_limit(None);
        let state = connection.process_new_packets()?;
        self.sealing.set_queued(state.tls_bytes_to_write());
        self.stage = Stage::Open(Box::new(connection));
        Ok(())
    }

    /// Passes bytes of one record to rustls, and returns the address of their end in its buffer.
    fn feed(&mut self, unread: &[u8]) -> Result<usize, Error> {
        let mut record = Ciphertext { unread, end: 0 };
        while !record.unread.is_empty() {
            let taken = match &mut self.stage {
                Stage::Accepting(acceptor) => acceptor.read_tls(&mut record),
                Stage::Open(connection) => connection.read_tls(&mut record),
                Stage::Refused => Ok(0),
            };
            // Reading from memory cannot fail, so an error means that a rustls buffer is full.
            if taken.map_err(Error::protocol)? == 0 {
                break;
            }
        }
        Ok(record.end)
    }

    /// Returns the [`copies::spacer`] for the complete record that ends at the address `end`.
    fn spacer(&self, end: usize) -> Option<Vec<u8>> {
        let body = self.framing.body_bytes();
        let plaintext = (HEADER_BYTES + body).saturating_sub(RECORD_OVERHEAD_BYTES);
        copies::spacer(end.wrapping_sub(body), plaintext)
    }

    fn process(&mut self, complete: bool, plain: &mut Vec<u8>) -> Result<(), Error> {
        if matches!(self.stage, Stage::Accepting(_)) {
            return self.process_hello();
        }
        let Stage::Open(connection) = &mut self.stage else {
            return Ok(());
        };
        if !self.established {
            verifier_state::set_alias(self.known_as.clone());
        }
        let processed = connection.process_new_packets();
        self.issuers = verifier_state::take_issuers().or(self.issuers.take());
        let purpose = match **connection {
            Connection::Client(_) => Purpose::Client,
            Connection::Server(_) => Purpose::Server,
        };
        let explain = |error| {
            self.policy
                .explain(verifier_state::recover_error(error), purpose)
        };
        let state = processed.map_err(explain)?;
        self.sealing.set_queued(state.tls_bytes_to_write());
        self.peer_has_closed = state.peer_has_closed();
        if state.plaintext_bytes_to_read() > 0 {
            self.blank_records = 0;
            return take_plaintext(connection, plain);
        }
        // Records are passed to rustls one at a time, so the record that completes the handshake
        // has no application data, and never takes the early return above.
        match self.established {
            false if !connection.is_handshaking() => self.establish(),
            true if complete && !self.peer_has_closed => self.count_blank_record(),
            _ => Ok(()),
        }
    }

    fn count_blank_record(&mut self) -> Result<(), Error> {
        self.blank_records += 1;
        if self.blank_records > BLANK_RECORDS_MAX {
            let detail = format!("more than {BLANK_RECORDS_MAX} records in a row without data");
            return Err(Error::protocol(detail));
        }
        Ok(())
    }

    fn establish(&mut self) -> Result<(), Error> {
        let Stage::Open(connection) = &mut self.stage else {
            return Ok(());
        };
        let is_dialer = matches!(**connection, Connection::Client(_));
        let is_required = self.policy.require_alpn && self.alpn == Alpn::Expected;
        if is_dialer && is_required && connection.alpn_protocol() != Some(ALPN_PROTOCOL) {
            self.sealing.close(connection);
            return Err(ErrorKind::ALPNRefused.into());
        }
        self.established = true;
        self.material = None;
        let early = mem::take(&mut self.early);
        self.sealing.seal(connection, &early)
    }
}

impl fmt::Debug for Filter {
    /// Formats the filter's state without its keys and application data.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Filter")
            .field("is_handshaking", &self.is_handshaking())
            .field("peer_has_closed", &self.peer_has_closed)
            .field("failure", &self.failure)
            .finish_non_exhaustive()
    }
}
