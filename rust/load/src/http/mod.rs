//! The HTTP/1.1 load pattern: one request at a time on each connection, without pipelining.

mod connection;
mod pool;
mod reply;
#[cfg(test)]
mod reply_tests;
mod request;
mod slots;
mod status;
mod tls;

use std::os::fd::BorrowedFd;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};
use ztransport_engine::{Batch, Engine};

use self::connection::{Connection, Fault};
use self::pool::Pool;
use self::reply::{Progress, Reply};
use self::request::Template;
use self::slots::Slots;
use crate::clock::now_nanos;
use crate::names;
use crate::pattern::{CALL_TIMEOUT, Churn, InFlight, Negotiated, OwnSockets, Pattern, SendResult};
use crate::spec::{Kind, Load, Spec, Target};
use crate::window::Window;

const TIMEOUT_NANOS: u64 = CALL_TIMEOUT.as_nanos() as u64;
/// A stall of the server, in seconds, for which a burst opens enough connections.
const STALL_S: f64 = 0.1;
/// The requests of a burst at any rate, since two requests overlap now and then.
const BURST_MIN: usize = 2;

/// A request in flight, and its reply so far.
struct Exchange {
    operation: InFlight,
    body: Bytes,
    reply: Reply,
    /// Whether its connection was open before, so that the server may just have closed it.
    is_reused: bool,
    /// Whether the client closes the connection after the reply.
    is_last: bool,
}

pub(crate) struct Http {
    pool: Pool,
    slots: Slots,
    /// The request in flight in each slot.
    exchanges: Vec<Option<Exchange>>,
    template: Template,
    host_header: String,
    /// The clients close one connection for so many requests; `None` if they keep them all.
    requests_per_connection: Option<u64>,
    /// Counts the requests of all clients, so that a short window has its share of handshakes.
    sent: u64,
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
            slots: Slots::new(),
            exchanges: vec![None],
            host_header: host_header.to_owned(),
            requests_per_connection: None,
            sent: 0,
            deadline: None,
        })
    }

    fn write_request(&mut self, number: usize, body: &Bytes) -> Result<(), Fault> {
        let head = self.template.head(body.len());
        self.pool.send(number, head, body.clone())
    }

    fn serve(&mut self, number: usize, window: &mut Window) {
        let Some(exchange) = &mut self.exchanges[number] else {
            // If a handshake fails here, the slot's next request dials again and reports that.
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
                if let Err(fault) = self.repeat_if_reused(number, fault) {
                    self.fail(number, fault, window);
                }
            }
        }
    }

    fn complete(&mut self, number: usize, is_reusable: bool, window: &mut Window) {
        let Some(exchange) = self.exchanges[number].take() else {
            return;
        };
        status::record(&exchange.reply, exchange.operation, window, now_nanos());
        self.slots.release(number);
        if exchange.is_last || self.pool.get(number).is_some_and(Connection::has_output) {
            self.pool.close(number);
        } else if !is_reusable {
            self.pool.close_ended(number);
        }
    }

    /// Repeats an idempotent request on a new connection, if a reused one has ended before any
    /// reply (RFC 9112 section 9.3.1). Otherwise returns `fault`.
    fn repeat_if_reused(&mut self, number: usize, fault: Fault) -> Result<(), Fault> {
        let Some(exchange) = &mut self.exchanges[number] else {
            return Err(fault);
        };
        let is_unanswered = fault.name == names::LOST && !exchange.reply.has_begun();
        if !(is_unanswered && exchange.is_reused && self.template.is_idempotent()) {
            return Err(fault);
        }
        exchange.is_reused = false;
        let body = exchange.body.clone();
        self.pool.churn.repeated += 1;
        self.pool.close_ended(number);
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
        self.slots.release(number);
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
    fn begin(&mut self, spec: &Spec) -> Result<(), String> {
        self.template = Template::new(&spec.subject, &spec.metadata, &self.host_header)?;
        let pool_size = match (spec.pattern, spec.load) {
            (Kind::Connect, Load::Open { .. }) => usize::MAX,
            _ => spec.window,
        };
        self.slots.begin(spec.connections, pool_size);
        self.requests_per_connection = match spec.pattern {
            Kind::Connect => Some(1),
            _ => spec.requests_per_connection,
        };
        // A window may be shorter than a connection's life. So the count starts at random, but at
        // the same value for all windows with these arrivals.
        if let Load::Open { seed, .. } = spec.load {
            self.sent = Xoshiro256PlusPlus::seed_from_u64(seed).next_u32().into();
        }
        self.pool.forget_ended();
        if self.requests_per_connection == Some(1) {
            self.pool.close(0); // The connection that has shown that the server can be reached.
        }
        Ok(())
    }

    fn prepare_burst(&mut self, spec: &Spec) -> usize {
        if self.requests_per_connection == Some(1) {
            return 0;
        }
        self.slots.reserve(match spec.load {
            Load::Closed {} => spec.window,
            Load::Open { rate, .. } => BURST_MIN + (rate * STALL_S) as usize,
        })
    }

    fn send(&mut self, _: &mut Engine, payload: &Bytes, intended: u64, _: u64) -> SendResult {
        let Some(number) = self.slots.take() else {
            return SendResult::AtCapacity;
        };
        if number >= self.exchanges.len() {
            self.exchanges.resize_with(number + 1, || None);
            self.pool.resize(number + 1);
        }
        // Each send is a system call here, so the time that a batch of sends shares is too early.
        let sent = now_nanos();
        let is_reused = self.pool.get(number).is_some();
        self.sent += 1;
        let is_last = self
            .requests_per_connection
            .is_some_and(|count| self.sent.is_multiple_of(count));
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
            is_reused,
            is_last,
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

    fn take_churn(&mut self) -> Option<Churn> {
        Some(std::mem::take(&mut self.pool.churn))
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
