//! The relay's epoll loop: accepts clients, dials their upstreams and forwards bytes.

use std::convert::Infallible;
use std::io;
use std::mem::MaybeUninit;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::epoll;
use slab::Slab;
use socket2::{Domain, Socket, Type};
use ztransport_tls as tls;

use crate::delay::{Chunk, DelayLine};
use crate::pair::{End, Interest, Pair};
use crate::side::Side;

const READ_BYTES_MAX: usize = 64 << 10;
const READY_MAX: usize = 256;
const BACKLOG_MAX: i32 = 1024;
const LISTENER: u64 = 2;
const TIMER: u64 = 3;
const KIND_BITS: u32 = 2;
const HUNG_UP: epoll::EventFlags = epoll::EventFlags::HUP.union(epoll::EventFlags::ERR);

/// One forwarding rule: a listening address, its upstream, and optional TLS on either side.
pub struct Leg {
    /// The address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The address that is dialled once for each accepted connection.
    pub upstream: SocketAddr,
    /// The certificate for terminating clients' TLS. With `None`, their bytes are forwarded
    /// unchanged.
    pub material: Option<Arc<tls::Material>>,
    /// TLS towards the upstream, and the name that its certificate must have.
    pub upstream_tls: Option<(Arc<tls::Material>, String)>,
}

/// A relay with its listening sockets.
pub struct Relay {
    epoll: OwnedFd,
    listeners: Vec<(TcpListener, Leg)>,
    pairs: Slab<Pair>,
    line: DelayLine,
    generation: u64,
    buffer: Vec<u8>,
    plain: Vec<u8>,
}

impl Relay {
    /// Binds the listener of every leg. Data towards upstreams will be delayed by `delay`.
    ///
    /// # Errors
    /// If an address cannot be bound, or the epoll or timer descriptor cannot be created.
    pub fn bind(legs: Vec<Leg>, delay: Duration) -> io::Result<Relay> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let line = DelayLine::new(delay)?;
        let timer = epoll::EventData::new_u64(TIMER);
        epoll::add(&epoll, &line, timer, epoll::EventFlags::IN)?;
        let mut listeners = Vec::new();
        for leg in legs {
            let listener = listen(leg.listen)?;
            let data = epoll::EventData::new_u64((listeners.len() as u64) << KIND_BITS | LISTENER);
            epoll::add(&epoll, &listener, data, epoll::EventFlags::IN)?;
            listeners.push((listener, leg));
        }
        Ok(Relay {
            epoll,
            listeners,
            pairs: Slab::new(),
            line,
            generation: 0,
            buffer: vec![0; READ_BYTES_MAX],
            plain: Vec::new(),
        })
    }

    /// The listening addresses, in the order of the legs.
    ///
    /// # Errors
    /// If the kernel cannot report a socket's address.
    pub fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let each = self.listeners.iter();
        each.map(|(listener, _)| listener.local_addr()).collect()
    }

    /// Runs the relay forever. A failure of an established connection closes only that connection.
    ///
    /// # Errors
    /// If polling, accepting, starting a dial or setting the timer fails.
    pub fn run(&mut self) -> io::Result<Infallible> {
        loop {
            let mut events = [const { MaybeUninit::uninit() }; READY_MAX];
            let ready = match epoll::wait(&self.epoll, &mut events, None) {
                Ok((ready, _)) => ready,
                Err(rustix::io::Errno::INTR) => continue,
                Err(error) => return Err(error.into()),
            };
            for event in ready {
                // The epoll event is a packed struct, so its fields must be copied before use.
                let (data, flags) = (event.data, event.flags);
                self.dispatch(data.u64(), flags.intersects(HUNG_UP))?;
            }
        }
    }

    fn dispatch(&mut self, source: u64, is_hung_up: bool) -> io::Result<()> {
        let slot = (source >> KIND_BITS) as usize;
        match source & TIMER {
            LISTENER => self.accept(slot),
            TIMER => self.release(),
            kind => {
                let end = if kind == 0 {
                    End::Accepted
                } else {
                    End::Upstream
                };
                self.relay(slot, end, is_hung_up)
            }
        }
    }

    fn accept(&mut self, index: usize) -> io::Result<()> {
        let (listener, leg) = &self.listeners[index];
        let accepted = match listener.accept() {
            Ok((accepted, _)) => accepted,
            Err(error) if is_transient_accept_error(&error) => return Ok(()),
            Err(error) => return Err(error),
        };
        accepted.set_nonblocking(true)?;
        accepted.set_nodelay(true)?;
        let filter = leg.material.as_ref();
        let filter =
            filter.map(|material| tls::Filter::accept_with(material, tls::Alpn::Unchecked));
        let client = leg.upstream_tls.as_ref();
        let client = client.map(|(material, name)| tls::Filter::dial(material, name));
        let client = client.transpose().map_err(io::Error::other)?;
        let upstream = Side::new(dial(leg.upstream)?, client);
        self.generation += 1;
        let pair = Pair::new(Side::new(accepted, filter), upstream, self.generation);
        let entry = self.pairs.vacant_entry();
        let slot = (entry.key() as u64) << KIND_BITS;
        let pair = entry.insert(pair);
        let none = epoll::EventFlags::empty();
        epoll::add(
            &self.epoll,
            &pair.accepted,
            epoll::EventData::new_u64(slot),
            none,
        )?;
        epoll::add(
            &self.epoll,
            &pair.upstream,
            epoll::EventData::new_u64(slot | 1),
            none,
        )?;
        update_interests(&self.epoll, (slot >> KIND_BITS) as usize, pair)
    }

    /// Handles one socket's readiness: flushes its output, then forwards or delays its input.
    fn relay(&mut self, slot: usize, end: End, is_hung_up: bool) -> io::Result<()> {
        let Some(pair) = self.pairs.get_mut(slot) else {
            return Ok(()); // An earlier event of this epoll batch closed the connection.
        };
        self.plain.clear();
        let result = pair.side(end).flush().and_then(|()| {
            let ended = pair.receive(end, is_hung_up, &mut self.buffer, &mut self.plain)?;
            if end == End::Accepted && !self.line.is_disabled() {
                return delay_upstream(&mut self.line, slot, pair, &self.plain, ended);
            }
            forward(pair, end.other(), &self.plain, ended)
        });
        self.close_or_watch(slot, &result)
    }

    /// Forwards to their upstreams the held-back bytes whose emulated network delay has passed.
    fn release(&mut self) -> io::Result<()> {
        let now = self.line.await_due();
        while let Some(chunk) = self.line.pop_due(now) {
            let Some(pair) = self.pairs.get_mut(chunk.slot) else {
                continue;
            };
            if pair.generation != chunk.generation {
                continue;
            }
            pair.delayed_bytes -= chunk.bytes.len();
            let result = forward(pair, End::Upstream, &chunk.bytes, chunk.bytes.is_empty());
            self.close_or_watch(chunk.slot, &result)?;
        }
        self.line.arm(now)
    }

    /// Drops a connection that has failed or closed, or else updates its epoll registration.
    fn close_or_watch(&mut self, slot: usize, result: &io::Result<()>) -> io::Result<()> {
        let pair = &mut self.pairs[slot];
        if result.is_err() || pair.is_closed() {
            self.pairs.remove(slot);
            return Ok(());
        }
        update_interests(&self.epoll, slot, pair)
    }
}

fn forward(pair: &mut Pair, to: End, plain: &[u8], ended: bool) -> io::Result<()> {
    let side = pair.side(to);
    if !plain.is_empty() {
        side.send(plain)?;
    }
    if ended { side.end() } else { Ok(()) }
}

fn delay_upstream(
    line: &mut DelayLine,
    slot: usize,
    pair: &mut Pair,
    plain: &[u8],
    ended: bool,
) -> io::Result<()> {
    let now = Instant::now();
    let (generation, bytes) = (pair.generation, plain.to_vec());
    if !bytes.is_empty() {
        pair.delayed_bytes += bytes.len();
        line.put(
            now,
            Chunk {
                slot,
                generation,
                bytes,
            },
        )?;
    }
    if ended {
        let bytes = Vec::new();
        line.put(
            now,
            Chunk {
                slot,
                generation,
                bytes,
            },
        )?;
    }
    Ok(())
}

fn update_interests(epoll: &OwnedFd, slot: usize, pair: &mut Pair) -> io::Result<()> {
    let wanted = pair.interests();
    for (index, side) in [&pair.accepted, &pair.upstream].into_iter().enumerate() {
        if side.is_closed() {
            // Unregister a closed socket, because epoll would report its hang-up forever. The error
            // is ignored, since the socket may be unregistered already.
            let _ = epoll::delete(epoll, side);
        } else if wanted[index] != pair.watched[index] {
            let data = epoll::EventData::new_u64((slot as u64) << KIND_BITS | index as u64);
            epoll::modify(epoll, side.as_fd(), data, flags(wanted[index]))?;
        }
    }
    pair.watched = wanted;
    Ok(())
}

fn flags(interest: Interest) -> epoll::EventFlags {
    let mut flags = epoll::EventFlags::empty();
    flags.set(epoll::EventFlags::IN, interest.readable);
    flags.set(epoll::EventFlags::OUT, interest.writable);
    flags
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG_MAX)?;
    Ok(socket.into())
}

/// Starts a non-blocking connect. Writes are buffered until it completes.
fn dial(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    match socket.connect(&address.into()) {
        Err(error)
            if error.raw_os_error() != Some(rustix::io::Errno::INPROGRESS.raw_os_error()) =>
        {
            Err(error)
        }
        _ => Ok(socket.into()),
    }
}

/// Whether an `accept` error concerns at most one connection, so that the relay continues.
fn is_transient_accept_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted
    )
}
