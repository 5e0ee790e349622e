//! The queue between the engine and the handler threads of `ztransport.sync`.
//!
//! One sender's one-way messages of one subject are handled in *turn*: each enters the queue only
//! when the handler of the previous one has ended.

use std::time::Instant;

use foldhash::HashMap;
use pyo3::prelude::*;
use ztransport_engine::ConnectionKey;
use ztransport_handoff::schedule::{FairQueue, Queued, Turns};

use crate::gc::{self, Traverse, Visit, Visited};
use crate::handlers::drain::abandon;
use crate::handlers::message::Message;
use crate::handlers::workers::{JobKey, stopped_fault};
use crate::peer::handle::sender_of;
use crate::runtime::application_threads::Sleeper;
use crate::runtime::core::{Core, Engine, Waiter};
use crate::runtime::guarded::Guarded;
use crate::runtime::notifier::Notifier;

/// The queue is not searched for cancelled calls while it is shorter than this.
const SWEEP_LENGTH_MIN: usize = 16;

pub(crate) struct Call {
    pub(crate) function: Py<PyAny>,
    pub(crate) message: Py<Message>,
    pub(crate) since: Instant,
    /// The key in [`State::turns`]; `None` if the call may run in parallel with any other.
    pub(crate) turn: Option<u64>,
}

impl Call {
    pub(crate) fn key(&self) -> Option<JobKey> {
        self.message.get().request_key().map(JobKey::Call)
    }

    /// Whether the call should still run: it is a one-way message, or a request that was not
    /// cancelled.
    fn is_wanted(&self, core: &mut Core) -> bool {
        self.key()
            .is_none_or(|key| core.workers().for_threads.contains(key))
    }

    /// Ends a call that will never start, because its node has stopped.
    fn refuse(&self, py: Python<'_>) -> PyResult<()> {
        self.message.get().fault(py, &stopped_fault())?;
        abandon(py, self.message.get())
    }
}

impl Queued for Call {
    type Connection = ConnectionKey;

    fn connection(&self) -> ConnectionKey {
        self.message.get().envelope.from
    }

    fn is_one_way(&self) -> bool {
        self.message.get().is_one_way()
    }

    fn sender(&self) -> u64 {
        sender_of(self.message.get().peer_handle.get())
    }
}

#[derive(Default)]
pub(crate) struct State {
    /// The queued calls. Cancelled ones are removed lazily.
    pub(crate) calls: FairQueue<Call>,
    /// The one-way messages that wait for their turn to enter `calls`.
    pub(crate) turns: Turns<Call>,
    /// The turns of the running handlers, by the address of their message.
    running_turns: HashMap<usize, u64>,
    /// The length of the queue after cancelled calls were last removed.
    swept_length: usize,
    pub(crate) idle: Vec<Py<Waiter>>,
    pub(crate) is_closed: bool,
}

impl Traverse for State {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        let mut calls = self.calls.iter().chain(self.turns.iter());
        calls.try_for_each(|call| visit.call(&call.function))?;
        self.idle.traverse(visit)
    }
}

/// The queue of a node's calls that wait for a handler thread.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct CallQueue {
    pub(crate) engine: Py<Engine>,
    /// Notified when a call finds no idle thread, so that Python can start another.
    pub(crate) shortage: Py<Notifier>,
    /// Notified when messages begin to wait for their turn, so that Python can log long waits.
    pub(crate) contention: Py<Notifier>,
    pub(crate) state: Guarded<State>,
}

impl CallQueue {
    /// Lets the paused calls start, and finds threads for them.
    pub(crate) fn resume(&self, py: Python<'_>) -> PyResult<()> {
        let _idle = self.engine.get().with(py, |core| {
            let mut state = self.state.lock();
            state.calls.resume();
            state.wake_idle(core)
        })?;
        self.shortage.get().notify(py)
    }

    /// Refuses the queued calls and all later ones, and ends the handler threads once they are
    /// idle.
    pub(crate) fn stop(&self, py: Python<'_>) -> PyResult<()> {
        let (_idle, calls) = self.engine.get().with(py, |core| {
            let mut state = self.state.lock();
            state.is_closed = true;
            for key in state.calls.iter().filter_map(Call::key) {
                core.workers().for_threads.remove(key);
            }
            let mut calls = state.calls.extract(|_| true);
            calls.extend(state.turns.clear());
            (state.wake_idle(core), calls)
        })?;
        calls.iter().try_for_each(|call| call.refuse(py))
    }
}

/// Wraps a handler so that its calls are queued for a handler thread.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct InThread {
    #[pyo3(get)]
    queue: Py<CallQueue>,
    #[pyo3(get)]
    function: Py<PyAny>,
    #[pyo3(get)]
    is_ordered: bool,
}

#[pymethods]
impl InThread {
    #[new]
    fn new(queue: Py<CallQueue>, function: Py<PyAny>, is_ordered: bool) -> InThread {
        InThread {
            queue,
            function,
            is_ordered,
        }
    }

    /// Queues a message on behalf of another handler that has received it. The handler thread then
    /// sends the reply.
    fn __call__(&self, message: &Bound<'_, Message>) -> PyResult<()> {
        let py = message.py();
        self.begin(&Bound::new(py, message.get().hand_over(py)?)?)
    }

    fn __traverse__(&self, visit: Visit<'_>) -> Visited {
        gc::traverse(visit, &[&self.queue, &self.function])
    }
}

impl InThread {
    /// Queues a call for an idle handler thread. If the current thread is one of them, it takes the
    /// call, which avoids a thread switch. Otherwise another is woken.
    pub(crate) fn begin(&self, message: &Bound<'_, Message>) -> PyResult<()> {
        let (py, queue) = (message.py(), self.queue.get());
        let call = Call {
            function: self.function.clone_ref(py),
            message: message.clone().unbind(),
            since: Instant::now(),
            turn: self.is_ordered.then(|| message.get().turn(py)).flatten(),
        };
        let queued = queue.engine.get().with(py, |core| {
            let mut state = queue.state.lock();
            if !core.count_handler(message.get().node(), call.is_one_way()) || state.is_closed {
                return Err(call);
            }
            let Some(call) = state.admit(call) else {
                let is_first = state.turns.len() == 1;
                return Ok((is_first.then_some(&queue.contention), None, Vec::new()));
            };
            let cancelled = state.sweep(core);
            if let Some(key) = call.key() {
                core.workers().for_threads.insert(key, ());
            }
            state.calls.push(call);
            let is_own =
                |idle: &Py<Waiter>| idle.get().thread_sleeper(py).is_some_and(Sleeper::is_own);
            let thread = match state.idle.iter().rposition(is_own) {
                Some(own) => Some(state.idle.remove(own)),
                None => state.idle.pop(),
            };
            core.wake(thread.iter().map(|thread| thread.get().token()));
            Ok((
                thread.is_none().then_some(&queue.shortage),
                thread,
                cancelled,
            ))
        })?;
        match queued {
            Ok((None, _thread, _cancelled)) => Ok(()),
            Ok((Some(notifier), _thread, _cancelled)) => notifier.get().notify(py),
            Err(call) => call.refuse(py),
        }
    }
}

impl State {
    /// Returns a new call, unless it must wait for its turn.
    fn admit(&mut self, call: Call) -> Option<Call> {
        match call.turn {
            Some(turn) => self.turns.arrive(turn, call),
            None => Some(call),
        }
    }

    /// Records that a thread has taken a call from the queue.
    pub(crate) fn begin_turn(&mut self, call: &Call) {
        let address = address_of(call.message.get());
        (self.running_turns).extend(call.turn.map(|turn| (address, turn)));
    }

    /// Queues the message that waits for the handler of `message`, if that still has its turn. It
    /// goes behind the other calls, so that a backlog starves none of them.
    pub(crate) fn end_turn(&mut self, message: &Message) {
        if let Some(turn) = self.running_turns.remove(&address_of(message))
            && let Some(next) = self.turns.end(turn)
        {
            self.calls.push(next);
        }
    }

    /// Wakes all idle threads. Returns their waiters for the caller to drop after unlocking the
    /// engine.
    fn wake_idle(&mut self, core: &mut Core) -> Vec<Py<Waiter>> {
        core.wake(self.idle.iter().map(|thread| thread.get().token()));
        std::mem::take(&mut self.idle)
    }

    /// Removes cancelled calls each time the queue has doubled. Returns them for the caller to drop
    /// after unlocking the engine, since that can run Python code.
    fn sweep(&mut self, core: &mut Core) -> Vec<Call> {
        self.swept_length = self.swept_length.min(self.calls.len());
        if self.calls.len() < SWEEP_LENGTH_MIN.max(2 * self.swept_length) {
            return Vec::new();
        }
        self.remove_cancelled(core)
    }

    /// Like `sweep`, at any length.
    pub(crate) fn remove_cancelled(&mut self, core: &mut Core) -> Vec<Call> {
        let are_all_wanted = self.calls.iter().all(|call| call.is_wanted(core));
        let cancelled = match are_all_wanted {
            true => Vec::new(),
            false => self.calls.extract(|call| !call.is_wanted(core)),
        };
        for call in &cancelled {
            core.count_cancelled(call.message.get());
            core.end_handler(call.message.get().node(), false);
        }
        self.swept_length = self.calls.len();
        cancelled
    }
}

fn address_of(message: &Message) -> usize {
    std::ptr::from_ref(message).addr()
}
