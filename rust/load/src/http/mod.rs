//! The HTTP/1.1 load pattern: one request at a time on each connection, without pipelining.

mod connection;
mod pool;
mod reply;
#[cfg(test)]
mod reply_tests;
mod request;
mod status;
mod tls;

use std::collections::VecDeque;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use bytes::Bytes;
use ztransport_engine::{Batch, Engine};

use self::connection::{Connection, Fault};
use self::pool::Pool;
use self::reply::{Progress, Reply};
use self::request::Template;
use crate::clock::now_nanos;
use crate::names;
use crate::pattern::{CALL_TIMEOUT, InFlight, Negotiated, OwnSockets, Pattern, SendResult};
use crate::spec::{Kind, Load, Spec, Target};
use crate::window::Window;

const TIMEOUT_NANOS: u64 = CALL_TIMEOUT.as_nanos() as u64;
/// The shortest time after which common servers close an idle connection.
const IDLE_NANOS_MIN: u64 = 1_000_000_000;

/// A request in flight, and its reply so far.
struct Exchange {
    operation: InFlight,
    body: Bytes,
    reply: Reply,
    /// How long its connection had been idle; `None` if that was dialled for this request.
    idle_nanos: Option<u64>,
}

/// Whether connections outlast a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeepAlive {
    /// No reply has arrived yet.
    Unknown,
    Yes,
    /// The server has closed its connection after each reply so far.
    Refused,
    /// The load has a new connection for each request.
    Unwanted,
}

pub(crate) struct Http {
    pool: Pool,
    /// The request in flight at each place of the pool.
    exchanges: Vec<Option<Exchange>>,
    /// The places without a request, and since when. The one that has waited longest is first.
    free: VecDeque<(usize, u64)>,
    places_max: usize,
    template: Template,
    host_header: String,
    keep_alive: KeepAlive,
    /// No request times out before this time.
    deadline: Option<u64>,
}

impl Http {
    pub(crate) fn new(spec: &Spec, target: &Target) -> Result<Http, String> {
        let (host, port) = target.dialled.rsplit_once(':').unwrap_or_default();
        let client = tls::Client::new(spec, host.trim_matches(['[', ']']))?;
        let default_port = if client.is_some() { "443" } else { "80" };
        let host_header = if port == default_port {
            host
        } else {
            &target.dialled
        };
        Ok(Http {
            template: Template::new(&spec.subject, &spec.metadata, host_header)?,
            pool: Pool::new(&target.addresses, client)?,
            exchanges: Vec::new(),
            free: VecDeque::new(),
            places_max: 0,
            host_header: host_header.to_owned(),
            keep_alive: match spec.pattern {
                Kind::Connect => KeepAlive::Unwanted,
                _ => KeepAlive::Unknown,
            },
            deadline: None,
        })
    }

    /// Takes a place without a request, and returns since when it has had none.
    fn take_place(&mut self, now: u64) -> Option<(usize, u64)> {
        let count = self.exchanges.len();
        if self.free.is_empty() && count < self.places_max {
            self.exchanges.push(None);
            self.pool.resize(count + 1);
            return Some((count, now));
        }
        self.free.pop_front()
    }

    fn write_request(&mut self, number: usize, body: &Bytes) -> Result<(), Fault> {
        let head = self.template.head(body.len());
        self.pool.send(number, head, body.clone())
    }

    fn serve(&mut self, number: usize, window: &mut Window) {
        let Some(exchange) = &mut self.exchanges[number] else {
            // If a handshake fails here, the place's next request dials again and reports that.
            let _ = self.pool.serve_unasked(number);
            return;
        };
        let served = self.pool.serve(number, &mut exchange.reply);
        match (exchange.reply.progress(), served) {
            (Progress::Complete { is_reusable }, served) => {
                self.complete(number, is_reusable && served.is_ok(), window);
            }
            (Progress::Partial, Ok(())) => {}
            (Progress::Partial, Err(fault)) => {
                if let Err(fault) = self.repeat_if_stale(number, fault) {
                    self.fail(number, fault, window);
                }
            }
        }
    }

    fn complete(&mut self, number: usize, is_reusable: bool, window: &mut Window) {
        let now = now_nanos();
        if let Some(exchange) = self.exchanges[number].take() {
            status::record(&exchange.reply, exchange.operation, window, now);
        }
        self.free.push_back((number, now));
        match (self.keep_alive, is_reusable) {
            (KeepAlive::Unknown | KeepAlive::Refused, true) => self.keep_alive = KeepAlive::Yes,
            (KeepAlive::Unknown, false) => {
                // Such a server may serve one connection at a time, as gunicorn's default worker
                // does, and would then wait for a request on an idle one.
                self.keep_alive = KeepAlive::Refused;
                self.close_idle();
            }
            _ => {}
        }
        let is_kept = is_reusable && self.keep_alive == KeepAlive::Yes;
        if !is_kept || self.pool.get(number).is_some_and(Connection::has_output) {
            self.pool.close(number);
        }
    }

    fn close_idle(&mut self) {
        for &(number, _) in &self.free {
            self.pool.close(number);
        }
    }

    /// Repeats a request on a new connection, if the server has closed the old one as idle just
    /// when it was sent (RFC 9112 section 9.3.1). Otherwise returns `fault`.
    ///
    /// A server that reads a request from a busy connection and then drops it has failed, which a
    /// repetition would hide.
    fn repeat_if_stale(&mut self, number: usize, fault: Fault) -> Result<(), Fault> {
        let (Some(exchange), Some(connection)) =
            (&mut self.exchanges[number], self.pool.get(number))
        else {
            return Err(fault);
        };
        let is_unanswered = fault.name == names::LOST && !exchange.reply.has_begun();
        let idle_nanos = exchange.idle_nanos.take();
        let is_stale =
            idle_nanos.is_some_and(|idle| idle >= IDLE_NANOS_MIN || connection.is_reset());
        if !(is_unanswered && is_stale && self.template.is_idempotent()) {
            return Err(fault);
        }
        let body = exchange.body.clone();
        self.pool.close(number);
        self.write_request(number, &body)
    }

    fn fail(&mut self, number: usize, fault: Fault, window: &mut Window) {
        self.abandon(number);
        window.tally.note_first_error(fault.name, || fault.text);
        window.failed(fault.name, 1);
    }

    fn abandon(&mut self, number: usize) {
        self.exchanges[number] = None;
        self.pool.close(number);
        self.free.push_back((number, now_nanos()));
    }

    /// Fails the requests that have timed out, and finds the next deadline.
    fn expire(&mut self, window: &mut Window, now: u64) {
        self.deadline = None;
        for number in 0..self.exchanges.len() {
            let Some(exchange) = &self.exchanges[number] else {
                continue;
            };
            let deadline = exchange.operation.sent + TIMEOUT_NANOS;
            if deadline <= now {
                let text = format!("no complete reply within {} s", CALL_TIMEOUT.as_secs());
                self.fail(number, Fault::new(names::EXPIRED, text), window);
            } else if self.deadline.is_none_or(|earliest| deadline < earliest) {
                self.deadline = Some(deadline);
            }
        }
    }
}

impl Pattern for Http {
    /// Also replaces the connections that the server has closed since the previous window.
    fn begin(&mut self, spec: &Spec) -> Result<(), String> {
        self.template = Template::new(&spec.subject, &spec.metadata, &self.host_header)?;
        let count = spec.connections * spec.window;
        self.places_max = match (spec.pattern, spec.load) {
            (Kind::Connect, Load::Open { .. }) => usize::MAX,
            _ => count,
        };
        self.exchanges.resize_with(count, || None);
        self.pool.resize(count);
        // The places keep their order, in which a server also accepts their connections.
        let now = now_nanos();
        let mut since = vec![now; count];
        for (number, time) in self.free.drain(..).filter(|&(number, _)| number < count) {
            since[number] = time;
        }
        self.free.extend(since.into_iter().enumerate());
        match self.keep_alive {
            KeepAlive::Unknown | KeepAlive::Yes => self.pool.fill()?,
            KeepAlive::Refused | KeepAlive::Unwanted => self.close_idle(),
        }
        Ok(())
    }

    fn send(&mut self, _: &mut Engine, payload: &Bytes, intended: u64, now: u64) -> SendResult {
        let Some((number, idle_since)) = self.take_place(now) else {
            return SendResult::AtCapacity;
        };
        // Each send is a system call here, so the time that a batch of sends shares is too early.
        let sent = now_nanos();
        let idle_nanos = self.pool.get(number).map(|_| sent - idle_since);
        if let Err(fault) = self.write_request(number, payload) {
            self.abandon(number);
            return SendResult::Refused(fault.name);
        }
        self.exchanges[number] = Some(Exchange {
            operation: InFlight {
                intended,
                sent,
                connection: number as u32,
                bytes: payload.len(),
            },
            body: payload.clone(),
            reply: Reply::new(self.template.is_head()),
            idle_nanos,
        });
        self.deadline.get_or_insert(sent + TIMEOUT_NANOS);
        SendResult::Sent
    }

    fn handle_batch(&mut self, _: &mut Engine, _: &Batch, _: &mut Window, _: u64) {}

    fn own_sockets(&mut self) -> Option<&mut dyn OwnSockets> {
        Some(self)
    }

    fn finish(&mut self, _: &mut Engine) -> u64 {
        let mut count = 0;
        for number in 0..self.exchanges.len() {
            if self.exchanges[number].is_some() {
                self.abandon(number);
                count += 1;
            }
        }
        self.deadline = None;
        count
    }

    fn negotiated(&self) -> Option<Negotiated> {
        self.pool.negotiated.clone()
    }
}

impl OwnSockets for Http {
    fn descriptor(&self) -> BorrowedFd<'_> {
        self.pool.descriptor()
    }

    fn deadline(&self) -> Option<u64> {
        self.deadline
    }

    fn poll(&mut self, window: &mut Window) {
        for index in 0..self.pool.wait(Duration::ZERO) {
            self.serve(self.pool.ready(index), window);
        }
        let now = now_nanos();
        if self.deadline.is_some_and(|deadline| deadline <= now) {
            self.expire(window, now);
        }
    }
}
