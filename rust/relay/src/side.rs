//! One socket of a relayed connection, with or without TLS.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::fd::{AsFd, BorrowedFd};

use ztransport_tls as tls;

/// The outcome of one read from a socket.
pub(crate) enum ReadOutcome {
    /// Bytes were read. With TLS, they may have yielded no plaintext.
    Bytes,
    /// The read would block.
    Nothing,
    /// The peer has closed its sending half.
    End,
}

/// A socket with its pending output.
pub(crate) struct Side {
    socket: TcpStream,
    filter: Option<Box<tls::Filter>>,
    /// Output that the socket has not accepted yet. With TLS, `filter` buffers it instead.
    waiting: Vec<u8>,
    written: usize,
    pub(crate) has_ended: bool,
    /// Whether to send FIN after the pending output, because the other socket's stream has ended.
    ending: bool,
    finished: bool,
}

impl Side {
    pub(crate) fn new(socket: TcpStream, filter: Option<tls::Filter>) -> Side {
        Side {
            socket,
            filter: filter.map(Box::new),
            waiting: Vec::new(),
            written: 0,
            has_ended: false,
            ending: false,
            finished: false,
        }
    }

    /// Reads once and appends the plaintext to `plain`.
    pub(crate) fn receive(
        &mut self,
        buffer: &mut [u8],
        plain: &mut Vec<u8>,
    ) -> io::Result<ReadOutcome> {
        let count = match self.socket.read(buffer) {
            Ok(0) => {
                self.has_ended = true;
                return Ok(ReadOutcome::End);
            }
            Ok(count) => count,
            Err(error) if is_transient(&error) => return Ok(ReadOutcome::Nothing),
            Err(error) => return Err(error),
        };
        match &mut self.filter {
            None => plain.extend_from_slice(&buffer[..count]),
            Some(filter) => {
                let opened = filter.handle_input(&buffer[..count], plain);
                self.flush()?; // Send any handshake messages or alerts that the input caused.
                opened.map_err(io::Error::other)?;
            }
        }
        Ok(ReadOutcome::Bytes)
    }

    /// Writes `plain`, and buffers whatever the socket does not accept.
    pub(crate) fn send(&mut self, plain: &[u8]) -> io::Result<()> {
        if let Some(filter) = &mut self.filter {
            filter.seal(plain).map_err(io::Error::other)?;
            return self.flush();
        }
        let taken = if self.pending_bytes() == 0 {
            self.write_now(plain)?
        } else {
            0
        };
        self.waiting.extend_from_slice(&plain[taken..]);
        Ok(())
    }

    fn write_now(&mut self, plain: &[u8]) -> io::Result<usize> {
        match self.socket.write(plain) {
            Err(error) if is_transient(&error) => Ok(0),
            result => result,
        }
    }

    /// Closes the sending half after the pending output, with `close_notify` under TLS.
    pub(crate) fn end(&mut self) -> io::Result<()> {
        self.ending = true;
        if let Some(filter) = &mut self.filter {
            filter.close();
        }
        self.flush()
    }

    /// Writes pending output until the socket would block, and then a pending FIN.
    pub(crate) fn flush(&mut self) -> io::Result<()> {
        while self.pending_bytes() > 0 {
            match self.write_once() {
                Ok(_) => {}
                Err(error) if is_transient(&error) => return Ok(()),
                Err(error) => return Err(error),
            }
        }
        if self.ending && !self.finished {
            self.finished = true;
            self.socket.shutdown(Shutdown::Write)?;
        }
        Ok(())
    }

    fn write_once(&mut self) -> io::Result<()> {
        if let Some(filter) = &mut self.filter {
            return filter.write_to(&mut self.socket).map(drop);
        }
        self.written += self.socket.write(&self.waiting[self.written..])?;
        if self.written == self.waiting.len() {
            self.waiting.clear();
            self.written = 0;
        }
        Ok(())
    }

    /// Bytes that wait to be written to the socket.
    pub(crate) fn pending_bytes(&self) -> usize {
        match &self.filter {
            Some(filter) => filter.pending_bytes(),
            None => self.waiting.len() - self.written,
        }
    }

    /// Whether both directions are closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.has_ended && self.finished
    }
}

impl AsFd for Side {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Whether the operation should be retried later. That includes a socket that is still connecting.
fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted | io::ErrorKind::NotConnected
    )
}
