//! One non-blocking connection of the HTTP load, with or without TLS.

use std::io::{self, BufRead, ErrorKind, IoSlice, Read, Write};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use bytes::{Buf, Bytes, buf::Chain};
use rustix::event::epoll::{self, EventData, EventFlags};
use rustix::io::Errno;
use rustls::ClientConnection;
use socket2::{Domain, Socket, Type};

use super::reply::Reply;
use super::tls;
use crate::names;
use crate::pattern::Negotiated;

/// Why a connection is unusable: the name under which that is counted, and a message.
pub(super) struct Fault {
    pub(super) name: &'static str,
    pub(super) text: String,
}

impl Fault {
    pub(super) fn new(name: &'static str, text: impl std::fmt::Display) -> Fault {
        let text = text.to_string();
        Fault { name, text }
    }

    fn of_tls(error: rustls::Error) -> Fault {
        match error {
            rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
                Fault::new(names::TLS, "the server does not speak TLS")
            }
            error => Fault::new(names::TLS, ztransport_tls::recover_error(error)),
        }
    }
}

impl From<Fault> for String {
    fn from(fault: Fault) -> String {
        format!("{}: {}", fault.name, fault.text)
    }
}

pub(super) struct Connection {
    socket: Socket,
    session: Option<Box<ClientConnection>>,
    /// The rest of a request's head and body. With TLS, `session` buffers it instead.
    unsent: Chain<Bytes, Bytes>,
    is_connected: bool,
    /// The socket's error. A failed write ends nothing by itself, because the server may have
    /// replied before it closed.
    error: Option<io::Error>,
    token: EventData,
    watched: EventFlags,
}

impl Connection {
    /// Starts to connect. `poller` reports the connection under `token`.
    pub(super) fn dial(
        address: SocketAddr,
        client: Option<&tls::Client>,
        poller: &OwnedFd,
        token: usize,
    ) -> Result<Connection, Fault> {
        let failed = |error: io::Error| Fault::new(names::CONNECT_FAILED, error);
        let session = client.map(tls::Client::start).transpose();
        let connection = Connection {
            socket: connect(address).map_err(failed)?,
            session: session.map_err(Fault::of_tls)?.map(Box::new),
            unsent: Bytes::new().chain(Bytes::new()),
            is_connected: false,
            error: None,
            token: EventData::new_u64(token as u64),
            watched: EventFlags::IN | EventFlags::OUT,
        };
        epoll::add(
            poller,
            &connection.socket,
            connection.token,
            connection.watched,
        )
        .map_err(|error| failed(error.into()))?;
        Ok(connection)
    }

    pub(super) fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Whether the handshakes of TCP and TLS are over.
    pub(super) fn is_established(&self) -> bool {
        let is_handshaking = self
            .session
            .as_ref()
            .is_some_and(|own| own.is_handshaking());
        self.is_connected && !is_handshaking
    }

    pub(super) fn negotiated(&self) -> Option<Negotiated> {
        tls::negotiated(self.session.as_deref()?)
    }

    /// Whether a part of the request is unsent, as when a server refuses a large body early.
    pub(super) fn has_output(&self) -> bool {
        match &self.session {
            Some(session) => session.wants_write(),
            None => self.unsent.has_remaining(),
        }
    }

    pub(super) fn send(&mut self, head: Bytes, body: Bytes, poller: &OwnedFd) {
        match &mut self.session {
            Some(session) => {
                let parts = [IoSlice::new(&head), IoSlice::new(&body)];
                self.error = session.writer().write_vectored(&parts).err();
            }
            None => self.unsent = head.chain(body),
        }
        self.flush(poller);
    }

    /// Writes until the socket would block, and then lets `poller` watch for buffer space.
    pub(super) fn flush(&mut self, poller: &OwnedFd) {
        while self.has_output() && self.error.is_none() {
            match self.write_once() {
                Ok(()) => self.is_connected = true,
                Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                Err(error) => self.error = Some(error),
            }
        }
        let mut wanted = EventFlags::IN;
        wanted.set(EventFlags::OUT, self.has_output() || !self.is_connected);
        if wanted != self.watched {
            self.watched = wanted;
            if let Err(error) = epoll::modify(poller, &self.socket, self.token, wanted) {
                self.error = Some(error.into());
            }
        }
    }

    fn write_once(&mut self) -> io::Result<()> {
        if let Some(session) = &mut self.session {
            return session.write_tls(&mut Sender(&self.socket)).map(drop);
        }
        let mut parts = [IoSlice::new(&[]); 2];
        let count = self.unsent.chunks_vectored(&mut parts);
        let written = Sender(&self.socket).write_vectored(&parts[..count])?;
        self.unsent.advance(written);
        Ok(())
    }

    /// Reads once into `reply`, after the poller has reported the socket. One read for each report
    /// saves a system call, and keeps an endless body from delaying the other connections.
    ///
    /// The end of the connection is a fault too, although `reply` may be complete by then.
    pub(super) fn receive(&mut self, buffer: &mut [u8], reply: &mut Reply) -> Result<(), Fault> {
        let count = match self.socket.read(buffer) {
            Ok(0) => return Err(self.closed(reply)),
            Ok(count) => count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => 0,
            Err(error) => {
                self.error = Some(error);
                return Err(self.lost());
            }
        };
        self.is_connected = true;
        let Some(session) = &mut self.session else {
            return parse(reply, &buffer[..count]);
        };
        match decrypt(session, &buffer[..count], reply)? {
            true => Ok(()),
            false => Err(self.closed(reply)),
        }
    }

    fn closed(&self, reply: &mut Reply) -> Fault {
        reply.handle_close();
        self.lost()
    }

    fn lost(&self) -> Fault {
        let cause = match &self.error {
            Some(error) => error.to_string(),
            None => "the server closed the connection".to_owned(),
        };
        if !self.is_connected {
            Fault::new(names::CONNECT_FAILED, cause)
        } else if !self.is_established() {
            Fault::new(names::TLS, format_args!("the handshake failed: {cause}"))
        } else {
            Fault::new(names::LOST, cause)
        }
    }
}

impl Drop for Connection {
    /// Ends TLS gracefully, because many servers log an error otherwise, which costs them time.
    fn drop(&mut self) {
        if let Some(session) = &mut self.session {
            session.send_close_notify();
            let _ = session.write_tls(&mut Sender(&self.socket));
        }
    }
}

/// Writes with `send` where it can, which takes a shorter path through the kernel than `writev`.
struct Sender<'a>(&'a Socket);

impl Write for Sender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.send(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        match parts {
            [only] => self.0.send(only),
            _ => self.0.send_vectored(parts),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn connect(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM.nonblocking(),
        None,
    )?;
    socket.set_tcp_nodelay(true)?;
    match socket.connect(&address.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        _ => Ok(socket),
    }
}

/// Passes the plaintext of `records` to `reply`. Returns whether the session is still open.
fn decrypt(
    session: &mut ClientConnection,
    mut records: &[u8],
    reply: &mut Reply,
) -> Result<bool, Fault> {
    while !records.is_empty() {
        let read = session.read_tls(&mut records);
        read.map_err(|error| Fault::new(names::TLS, error))?;
        let state = session.process_new_packets().map_err(Fault::of_tls)?;
        let mut reader = session.reader();
        let mut left = state.plaintext_bytes_to_read();
        while left > 0
            && let Ok(plaintext) = reader.fill_buf()
        {
            let count = plaintext.len();
            parse(reply, plaintext)?;
            reader.consume(count);
            left -= count;
        }
        if state.peer_has_closed() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn parse(reply: &mut Reply, input: &[u8]) -> Result<(), Fault> {
    let parsed = reply.handle_input(input);
    parsed.map_err(|text| Fault::new(names::WRONG_REPLY, text))
}
