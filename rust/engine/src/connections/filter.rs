//! The layer between a socket and its codec: plaintext or TLS, behind one interface.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use ztransport_proto::buffer::{append, release};
use ztransport_tls as tls;

use crate::error::Failure;
use crate::os::PeerIdentity;

/// The layer between one connection's socket and its codec, which encrypts and decrypts if TLS is
/// used.
pub(crate) enum Filter {
    /// Plaintext: bytes are not transformed.
    Plain(Plain),
    /// TLS 1.3.
    Tls(Box<tls::Filter>),
    /// A connection of a listener that accepts both TLS and plaintext, before its first bytes have
    /// shown which it is.
    Undecided(Box<Undecided>),
}

/// The settings from which a filter is built once the first bytes have arrived.
pub(crate) struct Undecided {
    material: Arc<tls::Material>,
    alpn: tls::Alpn,
    /// The connection's first byte, kept until a second one shows whether it begins a TLS record.
    first: Vec<u8>,
}

/// The first two bytes of a TLS ClientHello record: the content type and the major version. Zeebe's
/// protocol starts with a hash of the cluster name, so a node refuses a name whose hash starts with
/// these bytes and would be mistaken for TLS.
pub(crate) const TLS_HELLO: [u8; 2] = [0x16, 0x03];

/// The plaintext filter, which only buffers output for the socket.
#[derive(Default)]
pub(crate) struct Plain {
    waiting: Vec<u8>,
    written: usize,
}

impl Filter {
    pub(crate) fn plain() -> Filter {
        Filter::Plain(Plain::default())
    }

    pub(crate) fn dial(
        material: &Arc<tls::Material>,
        host: &str,
        alpn: tls::Alpn,
    ) -> Result<Filter, tls::Error> {
        let filter = tls::Filter::dial_with(material, host, alpn)?;
        Ok(Filter::Tls(Box::new(filter)))
    }

    /// Also accepts a server certificate for `name`, in addition to the dialled host.
    pub(crate) fn known_as(self, name: Option<&str>) -> Filter {
        match (self, name) {
            (Filter::Tls(tls), Some(name)) => Filter::Tls(Box::new(tls.known_as(name))),
            (filter, _) => filter,
        }
    }

    pub(crate) fn accept(material: &Arc<tls::Material>, alpn: tls::Alpn) -> Filter {
        Filter::Tls(Box::new(tls::Filter::accept_with(material, alpn)))
    }

    /// Creates a filter that accepts both TLS and plaintext, and detects which from the first
    /// bytes.
    pub(crate) fn accept_either(material: &Arc<tls::Material>, alpn: tls::Alpn) -> Filter {
        Filter::Undecided(Box::new(Undecided {
            material: Arc::clone(material),
            alpn,
            first: Vec::new(),
        }))
    }

    /// Resolves an undecided filter to TLS or plaintext. If `bytes` are too few to decide, they are
    /// moved into the filter; the call that decides puts them back in front of `bytes`.
    pub(crate) fn decide(&mut self, bytes: &mut Vec<u8>) {
        let Filter::Undecided(undecided) = self else {
            return;
        };
        undecided.first.append(bytes);
        let first = &undecided.first;
        if first.len() < TLS_HELLO.len() && TLS_HELLO.starts_with(first) {
            return;
        }
        std::mem::swap(bytes, &mut undecided.first);
        *self = match bytes.starts_with(&TLS_HELLO) {
            true => Filter::accept(&undecided.material, undecided.alpn),
            false => Filter::plain(),
        };
    }

    /// Whether ALPN selected HTTP/2.
    pub(crate) fn is_http2_agreed(&self) -> bool {
        matches!(self, Filter::Tls(tls) if tls.is_http2_agreed())
    }

    /// Whether the filter is plaintext and has no buffered output.
    pub(crate) fn is_empty_plain(&self) -> bool {
        matches!(self, Filter::Plain(plain) if plain.waiting.is_empty())
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        match self {
            Filter::Plain(_) => false,
            Filter::Tls(tls) => tls.is_handshaking(),
            Filter::Undecided(_) => true,
        }
    }

    pub(crate) fn seal(&mut self, bytes: &[u8]) -> Result<(), tls::Error> {
        match self {
            Filter::Plain(plain) => {
                append(&mut plain.waiting, bytes);
                Ok(())
            }
            Filter::Tls(tls) => tls.seal(bytes),
            Filter::Undecided(_) => Ok(()),
        }
    }

    /// Returns the number of bytes that are ready for the socket (encrypted, with TLS) and not yet
    /// written.
    pub(crate) fn pending_bytes(&self) -> usize {
        match self {
            Filter::Plain(plain) => plain.waiting.len() - plain.written,
            Filter::Tls(tls) => tls.pending_bytes(),
            Filter::Undecided(_) => 0,
        }
    }

    /// Writes pending bytes to the socket with one system call.
    pub(crate) fn write_to(&mut self, socket: &mut dyn Write) -> io::Result<usize> {
        match self {
            Filter::Plain(plain) => plain.write_to(socket),
            Filter::Tls(tls) => tls.write_to(socket),
            Filter::Undecided(_) => Ok(0),
        }
    }

    /// Queues TLS's `close_notify`. Nothing may be sealed afterwards.
    pub(crate) fn close(&mut self) {
        if let Filter::Tls(tls) = self {
            tls.close();
        }
    }

    /// Abandons a timed-out handshake at a listener, and queues a TLS alert for the dialer if
    /// possible.
    pub(crate) fn give_up(&mut self) {
        if let Filter::Tls(tls) = self {
            tls.cancel_handshake();
        }
    }

    /// Handles the peer's FIN. With TLS, a FIN without `close_notify` is an error.
    pub(crate) fn handle_end(&mut self) -> Result<(), tls::Error> {
        match self {
            Filter::Plain(_) | Filter::Undecided(_) => Ok(()),
            Filter::Tls(tls) => tls.handle_end(),
        }
    }

    /// Whether the peer has sent TLS's `close_notify`.
    pub(crate) fn peer_has_closed(&self) -> bool {
        match self {
            Filter::Plain(_) | Filter::Undecided(_) => false,
            Filter::Tls(tls) => tls.peer_has_closed(),
        }
    }

    pub(crate) fn session(&self) -> Option<tls::Session> {
        match self {
            Filter::Plain(_) | Filter::Undecided(_) => None,
            Filter::Tls(tls) => tls.session(),
        }
    }
}

impl PeerIdentity for Filter {
    fn is_plain(&self) -> bool {
        matches!(self, Filter::Plain(_))
    }

    fn is_authenticated(&self) -> bool {
        matches!(self, Filter::Tls(tls) if tls.is_peer_authenticated())
    }

    fn is_alpn_agreed(&self) -> Option<bool> {
        match self {
            Filter::Plain(_) | Filter::Undecided(_) => None,
            Filter::Tls(tls) => Some(tls.is_alpn_agreed()),
        }
    }

    fn expires_in(&self) -> Option<Duration> {
        match self {
            Filter::Tls(tls) => tls.expires_in(),
            _ => None,
        }
    }

    fn check_claim(&self, node_id: &str, roles: &[String]) -> Result<(), Failure> {
        match self {
            Filter::Tls(tls) => tls
                .check_claim(node_id, roles)
                .map_err(|error| Failure::tls(&error)),
            _ => Ok(()),
        }
    }
}

impl Plain {
    fn write_to(&mut self, socket: &mut dyn Write) -> io::Result<usize> {
        let count = socket.write(&self.waiting[self.written..])?;
        self.written += count;
        if self.written == self.waiting.len() {
            release(&mut self.waiting);
            self.written = 0;
        }
        Ok(count)
    }
}
