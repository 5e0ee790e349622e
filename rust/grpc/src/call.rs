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
    /// The call's method has no handler yet. The call waits, because one may still be registered
    /// during the node's start-up grace period.
    Unrouted,
    /// The request message of a unary call is arriving, or waits for memory to be reserved for it.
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
    /// Whether the call was still open after the socket read that delivered it. The calls of a
    /// rapid-reset attack (CVE-2023-44487) are cancelled within that same read.
    pub(crate) has_been_polled: bool,
    /// The called method. It becomes `None` once the call's final status is recorded in the
    /// per-method counters.
    pub(crate) method: Option<Method>,
    pub(crate) started_at: Time,
    pub(crate) deadline: Option<Time>,
    pub(crate) check: Option<Check>,
    /// The number of consecutive progress checks at which the request message was arriving too
    /// slowly.
    pub(crate) stalls: u8,
    pub(crate) metadata: Option<Metadata>,
    /// The request message of a unary call, while the call is queued.
    pub(crate) message: Vec<u8>,
    pub(crate) request: Request,
    pub(crate) response: Response,
    /// Whether the application has got the `StreamEnd` event for the client's half-close.
    pub(crate) is_end_delivered: bool,
    /// Whether the handler's last send was refused because its previous message still waits for
    /// flow-control credit.
    pub(crate) is_blocked: bool,
    /// Whether a server shutdown ends this call with the retryable UNAVAILABLE once it has sent a
    /// response message.
    pub(crate) is_resumable: bool,
    /// This call's response bytes that wait for flow-control credit, as last added to the
    /// connection's total.
    pub(crate) backlog: Backlog,
    waker: Option<Waker>,
}

/// A scheduled check of a call: whether its method has got a handler, or whether its upload has
/// stalled.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Check {
    pub(crate) at: Time,
    /// The bytes that the call had received when the check was scheduled. `connection_bytes` is the
    /// same count for the whole connection.
    pub(crate) call_bytes: u64,
    pub(crate) connection_bytes: u64,
}

/// Response bytes that wait for the client's flow-control credit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    /// The unsent response bytes of streams whose handlers still run: at most one message each.
    pub(crate) running: usize,
    /// The unsent response bytes of calls whose handlers have ended.
    pub(crate) finished: usize,
}

impl Backlog {
    /// Updates this connection-wide total when one call's unsent bytes change from `part` to `new`,
    /// and stores `new` in `part`.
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

    /// Whether a shutdown may tell the client to open this call again. Without a response message,
    /// the client would take that status to mean that the call never ran.
    pub(crate) fn may_resume(&self) -> bool {
        self.is_resumable && self.response.has_sent_message
    }

    pub(crate) fn current_backlog(&self) -> Backlog {
        let bytes = self.response.waiting_bytes();
        let running = if self.is_running() { bytes } else { 0 };
        let finished = bytes - running;
        Backlog { running, finished }
    }
}
