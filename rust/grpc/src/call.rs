//! The server's state for one call.

use std::sync::Arc;
use std::task::Waker;

use ztransport_proto::event::Metadata;
use ztransport_proto::time::Time;

use crate::counters::Method;
use crate::pipe::Woken;
use crate::request::Request;
use crate::response::Response;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// No handler exists yet, and the node's start-up grace period has not ended.
    Unrouted,
    /// The message of a unary call is arriving, or waits for admission.
    Arriving,
    /// The call is ready, and waits for its handler to be started.
    Queued,
    /// The handler is running.
    Running,
    /// The handler is still running, but the call was cancelled or has already failed.
    Abandoned,
    /// The handler has ended, and the rest of the response waits for flow-control credit.
    Finishing,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) stage: Stage,
    pub(crate) is_stream: bool,
    /// Whether the call was still open after the read that delivered it. Calls of a rapid-reset
    /// attack (CVE-2023-44487) are not.
    pub(crate) has_been_polled: bool,
    /// The method; taken when the call's status is counted.
    pub(crate) method: Option<Method>,
    pub(crate) started_at: Time,
    pub(crate) deadline: Option<Time>,
    pub(crate) check: Option<Check>,
    /// Consecutive checks at which the request message had stalled.
    pub(crate) stalls: u8,
    pub(crate) metadata: Option<Metadata>,
    /// The request message of a unary call, while the call is queued.
    pub(crate) message: Vec<u8>,
    pub(crate) request: Request,
    pub(crate) response: Response,
    /// Whether `StreamEnd` was emitted for the client's half-close.
    pub(crate) is_end_delivered: bool,
    /// Whether a send was refused because the previous message still waits for credit.
    pub(crate) is_blocked: bool,
    /// Whether a server shutdown ends this call with the retryable UNAVAILABLE even after it has
    /// started.
    pub(crate) is_resumable: bool,
    /// This call's share of the connection's [`Backlog`].
    pub(crate) backlog: Backlog,
    waker: Option<Waker>,
}

/// The next check of a call's route or progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Check {
    pub(crate) at: Time,
    /// Bytes that the call had received when the check was scheduled. The next field is the same
    /// count for its connection.
    pub(crate) call_bytes: u64,
    pub(crate) connection_bytes: u64,
}

/// Response bytes that wait for the client's flow-control credit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    /// Bytes of streams whose handlers still run, at most one message each.
    pub(crate) running: usize,
    /// Bytes of calls whose handlers have ended.
    pub(crate) finished: usize,
}

impl Backlog {
    /// Replaces one call's share `part` of this total with `new`.
    pub(crate) fn update(&mut self, part: &mut Self, new: Self) {
        self.running = self.running + new.running - part.running;
        self.finished = self.finished + new.finished - part.finished;
        *part = new;
    }
}

impl Call {
    pub(crate) fn new(method: Method, request: Request, response: Response, now: Time) -> Self {
        Self {
            stage: Stage::Unrouted,
            is_stream: false,
            has_been_polled: false,
            method: Some(method),
            started_at: now,
            deadline: None,
            check: None,
            stalls: 0,
            metadata: None,
            message: Vec::new(),
            request,
            response,
            is_end_delivered: false,
            is_blocked: false,
            is_resumable: false,
            backlog: Backlog::default(),
            waker: None,
        }
    }

    /// The waker that marks this call as ready. It is created lazily, because a call that is
    /// replied to at once never needs one.
    pub(crate) fn waker(&mut self, id: u32, woken: &Arc<Woken>) -> Waker {
        self.waker.get_or_insert_with(|| woken.waker(id)).clone()
    }

    pub(crate) fn name(&self) -> &str {
        self.method.as_ref().map_or("", |method| &method.name)
    }

    /// Whether the handler is running and the client still waits for it.
    pub(crate) fn is_running(&self) -> bool {
        self.stage == Stage::Running
    }

    /// Whether the handler has not been started, so that a retry is safe.
    pub(crate) fn is_unstarted(&self) -> bool {
        matches!(
            self.stage,
            Stage::Unrouted | Stage::Arriving | Stage::Queued
        )
    }

    pub(crate) fn current_backlog(&self) -> Backlog {
        let bytes = self.response.waiting_bytes();
        let running = if self.is_running() { bytes } else { 0 };
        let finished = bytes - running;
        Backlog { running, finished }
    }
}
