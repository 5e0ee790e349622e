//! The connections of the HTTP load to one server.

use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use bytes::Bytes;
use rustix::event::{Timespec, epoll};

use super::connection::{Connection, Fault};
use super::reply::Reply;
use super::tls;
use crate::clock::now_nanos;
use crate::names;
use crate::pattern::{CALL_TIMEOUT, Churn, Negotiated};

const READ_BYTES_MAX: usize = 128 << 10;
const EVENTS_MAX: usize = 256;

/// Numbered slots, each of which has a connection or gets one with its next request.
pub(super) struct Pool {
    connections: Vec<Option<Connection>>,
    /// Whether the server has ended the connection that each slot lacks.
    was_ended: Vec<bool>,
    address: SocketAddr,
    client: Option<tls::Client>,
    /// A level-triggered epoll descriptor, whose tokens are the connections' numbers.
    poller: OwnedFd,
    events: Vec<epoll::Event>,
    buffer: Vec<u8>,
    pub(super) churn: Churn,
    pub(super) negotiated: Option<Negotiated>,
}

impl Pool {
    /// Opens a first connection, to the first of a host's `addresses` that accepts it.
    pub(super) fn new(
        addresses: &[SocketAddr],
        client: Option<tls::Client>,
    ) -> Result<Pool, Fault> {
        let failed = |text: &dyn std::fmt::Display| Fault::new(names::CONNECT_FAILED, text);
        let (&address, others) = addresses
            .split_first()
            .ok_or_else(|| failed(&"the host name does not resolve"))?;
        let mut pool = Pool {
            connections: vec![None],
            was_ended: vec![false],
            address,
            client,
            poller: epoll::create(epoll::CreateFlags::CLOEXEC).map_err(|error| failed(&error))?,
            events: Vec::with_capacity(EVENTS_MAX),
            buffer: vec![0; READ_BYTES_MAX],
            churn: Churn::default(),
            negotiated: None,
        };
        let fault = match pool.establish_first() {
            Ok(true) => return Ok(pool),
            Ok(false) => pool.timed_out(),
            Err(fault) => fault,
        };
        if others.is_empty() || fault.name != names::CONNECT_FAILED {
            return Err(fault);
        }
        Pool::new(others, pool.client)
    }

    fn timed_out(&self) -> Fault {
        let seconds = CALL_TIMEOUT.as_secs();
        match self.connections[0]
            .as_ref()
            .is_some_and(Connection::is_connected)
        {
            true => Fault::new(names::TLS, format_args!("no handshake within {seconds} s")),
            false => Fault::new(
                names::CONNECT_FAILED,
                format_args!("no answer within {seconds} s"),
            ),
        }
    }

    pub(super) fn descriptor(&self) -> BorrowedFd<'_> {
        self.poller.as_fd()
    }

    pub(super) fn resize(&mut self, count: usize) {
        self.connections.resize_with(count, || None);
        self.was_ended.resize(count, false);
    }

    pub(super) fn get(&self, number: usize) -> Option<&Connection> {
        self.connections[number].as_ref()
    }

    pub(super) fn close(&mut self, number: usize) {
        self.connections[number] = None;
    }

    /// Closes a connection that the server has ended, or has announced to end.
    pub(super) fn close_ended(&mut self, number: usize) {
        if self.connections[number].take().is_some() {
            self.was_ended[number] = true;
        }
    }

    /// Closes the connections that the server has ended since the previous window. Nothing may be
    /// in flight.
    pub(super) fn forget_ended(&mut self) {
        for _ in 0..self.connections.len().div_ceil(EVENTS_MAX) {
            // Only a handshake can fail, and the slot's next request would report that.
            let _ = self.serve_idle(Duration::ZERO);
        }
    }

    /// Dials the first connection, and returns whether its handshakes ended in time.
    fn establish_first(&mut self) -> Result<bool, Fault> {
        self.dial_if_closed(0)?;
        let deadline = now_nanos() + CALL_TIMEOUT.as_nanos() as u64;
        while self.get(0).is_some_and(|first| !first.is_established()) {
            let Some(left) = deadline.checked_sub(now_nanos()) else {
                return Ok(false);
            };
            self.serve_idle(Duration::from_nanos(left))?;
        }
        Ok(true)
    }

    /// Serves connections without a request. Only a failed handshake is an error, because a server
    /// may close an idle connection at any time.
    fn serve_idle(&mut self, timeout: Duration) -> Result<(), Fault> {
        for index in 0..self.wait(timeout) {
            self.serve_unasked(self.ready(index))?;
        }
        Ok(())
    }

    /// Serves a ready connection without a request, and closes it if the server sends anything.
    pub(super) fn serve_unasked(&mut self, number: usize) -> Result<(), Fault> {
        let mut unasked = Reply::default();
        let served = self.serve(number, &mut unasked);
        let is_established = self.get(number).is_some_and(Connection::is_established);
        if served.is_err() || unasked.has_begun() {
            self.close_ended(number);
        }
        if is_established { Ok(()) } else { served }
    }

    /// Returns how many connections are ready. [`Pool::ready`] has their numbers.
    pub(super) fn wait(&mut self, timeout: Duration) -> usize {
        self.events.clear();
        let events = rustix::buffer::spare_capacity(&mut self.events);
        let timeout = Timespec::try_from(timeout).unwrap_or_default();
        // With valid arguments only a signal makes this fail, and every caller tries again.
        epoll::wait(&self.poller, events, Some(&timeout)).unwrap_or(0)
    }

    pub(super) fn ready(&self, index: usize) -> usize {
        let token = self.events[index].data;
        token.u64() as usize
    }

    /// Reads from a ready connection into `reply`, and writes what it has to send.
    pub(super) fn serve(&mut self, number: usize, reply: &mut Reply) -> Result<(), Fault> {
        let Some(connection) = &mut self.connections[number] else {
            return Ok(()); // It was closed after the poller had reported it.
        };
        let received = connection.receive(&mut self.buffer, reply);
        if self.negotiated.is_none() {
            self.negotiated = connection.negotiated();
        }
        received?;
        connection.flush(&self.poller);
        Ok(())
    }

    pub(super) fn send(&mut self, number: usize, head: Bytes, body: Bytes) -> Result<(), Fault> {
        self.dial_if_closed(number)?;
        if let Some(connection) = &mut self.connections[number] {
            connection.send(head, body, &self.poller);
        }
        Ok(())
    }

    fn dial_if_closed(&mut self, number: usize) -> Result<(), Fault> {
        if self.connections[number].is_none() {
            let dialled =
                Connection::dial(self.address, self.client.as_ref(), &self.poller, number);
            self.connections[number] = Some(dialled?);
            self.churn.opened += 1;
            self.churn.reopened += u64::from(std::mem::take(&mut self.was_ended[number]));
        }
        Ok(())
    }
}
