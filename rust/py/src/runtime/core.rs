//! The engine of one host loop, and what the binding keeps beside it and with its nodes, peers and
//! connections.

use std::collections::BTreeSet;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use pyo3::intern;
use pyo3::prelude::*;
use try_lock::{Locked, TryLock};
use ztransport_engine as engine;
use ztransport_engine::{Batch, ConnectionKey, EngineSettings, IdleStrategy, NodeKey, PeerKey};
use ztransport_proto::time::Time;

use crate::dispatch;
use crate::dispatch::notices::PeerEntry;
use crate::dispatch::oneway::Early;
use crate::errors::{self, Fault};
use crate::handlers::message::Key;
use crate::handlers::pool::Workers;
use crate::routing::routes::{ConnectionEntry, NodeEntry};
use crate::runtime::ending::{self, Busy};
use crate::runtime::hooks::Host;
use crate::runtime::long_waits::Waits;
use crate::runtime::pacer::Pacer;
use crate::runtime::senders::Senders;
use crate::runtime::streak::Streak;
use crate::runtime::waiters::{Entry, Waiter, Waiters};

/// Forks of this process so far, as counted in the children.
static FORKS: AtomicU32 = AtomicU32::new(0);

/// Everything that only one thread touches, one call at a time.
pub(crate) struct Core {
    pub(crate) engine: engine::Engine,
    pub(crate) waiters: Waiters,
    pub(crate) workers: Workers,
    /// Here between turns; a turn takes it.
    pub(crate) batch: Option<Batch>,
    /// The latest waiter when the turn began.
    pub(crate) turn_began: u32,
    /// The engine's clock as of the last batch, and when that was.
    pub(crate) read_at: (Time, Instant),
    /// The flusher's token while it is parked.
    pub(crate) flusher: Option<u64>,
    /// What one task sends without a wait.
    pub(crate) streak: Streak,
    pub(crate) senders: Senders,
    pub(crate) waits: Waits,
    /// Separate, so that an acknowledgement does not delay the message that follows it.
    send_pacer: Pacer,
    pub(crate) acknowledgement_pacer: Pacer,
    /// Connections on which queued stream handlers may be able to start.
    pub(crate) handlers_due: BTreeSet<ConnectionKey>,
    /// One-way messages that wait for a handler, and whether the next turn offers them again.
    pub(crate) early: Vec<Early>,
    pub(crate) is_early_due: bool,
}

/// Something that ends with its last user. Objects are collected at any time and in any thread.
pub(crate) enum Forgotten {
    /// A peer that was dialled for one user.
    Peer(PeerKey),
    /// The answer to a request of one of the node's peers.
    Reply(NodeKey, Key),
}

/// The engine of one loop. It belongs to the thread and the process it was made in.
#[pyclass(frozen, module = "ztransport._ztransport")]
pub(crate) struct Engine {
    core: TryLock<Core>,
    host: Py<Host>,
    thread: usize,
    forks: u32,
    descriptor: Arc<OwnedFd>,
    /// What nobody can use any more and the engine does not know of yet.
    forgotten: Mutex<Vec<Forgotten>>,
    /// Grows whenever a handler or a subscription comes or goes.
    pub(crate) generation: AtomicU64,
}

#[pymethods]
impl Engine {
    /// `spin_us` bounds every idle spin; 0 sleeps at once, and none spins only in a rally.
    #[new]
    fn new(py: Python<'_>, host: Py<Host>, spin_us: Option<u32>) -> PyResult<Engine> {
        let idle = match spin_us {
            None => IdleStrategy::Adaptive,
            Some(0) => IdleStrategy::Sleep,
            Some(max_us) => IdleStrategy::Spin { max_us },
        };
        let made = engine::Engine::new(EngineSettings { idle });
        let made = made.map_err(|failure| errors::failure(py, &failure, None))?;
        Ok(Engine::around(made, host))
    }

    /// The descriptor that is readable whenever `turn` has work.
    fn fileno(&self) -> RawFd {
        self.descriptor.as_raw_fd()
    }

    /// The descriptors of all sockets, for the child of a fork. The engine is locked only with the
    /// GIL held, so no other thread had it then.
    fn sockets(&self) -> Vec<RawFd> {
        let core = self.core.try_lock();
        core.map(|core| core.engine.sockets()).unwrap_or_default()
    }

    /// Does everything that is ready. `True`: let others run, then call again without waiting.
    fn turn(slf: &Bound<'_, Self>) -> PyResult<bool> {
        dispatch::turn(slf)
    }

    /// Writes what calls outside of a turn have queued.
    fn flush(slf: &Bound<'_, Self>) -> PyResult<()> {
        let mut core = slf.get().lock(slf.py())?;
        if core.batch.is_none() {
            drop(core);
            return dispatch::refuse_nested(slf);
        }
        core.engine.flush();
        core.streak.end();
        Ok(())
    }

    /// Parks the task that flushes until there is something to flush.
    fn park_flusher(slf: &Bound<'_, Self>) -> PyResult<Py<Waiter>> {
        let sleeper = slf.get().host(slf.py()).sleeper(slf.py())?;
        let mut core = slf.get().lock(slf.py())?;
        let waiter = core.waiters.park(slf, sleeper)?;
        core.flusher = Some(waiter.get().token());
        Ok(waiter)
    }

    /// Whether a spin makes sense now.
    fn may_spin(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.lock(py)?.engine.spin_nanos().is_some())
    }

    /// Whether work came during a bounded spin of at most `seconds_max`; at once `False` unless
    /// spinning makes sense now.
    #[pyo3(signature = (seconds_max = f64::INFINITY))]
    fn spin(&self, py: Python<'_>, seconds_max: f64) -> PyResult<bool> {
        // After a fork there is nothing to look for, and nobody to tell.
        let Ok(core) = self.lock(py) else {
            return Ok(false);
        };
        let Some(bound_ns) = core.engine.spin_nanos() else {
            return Ok(false);
        };
        drop(core);
        let _busy = Busy::new();
        let bound_ns = (seconds_max * 1e9).min(bound_ns as f64) as u64;
        let began = Instant::now();
        let descriptor = self.descriptor.as_fd();
        let found = py.detach(|| engine::spin(descriptor, bound_ns));
        let took_ns = began.elapsed().as_nanos() as u64;
        self.lock(py)?.engine.note_spin(took_ns, found);
        Ok(found)
    }

    /// The child of a fork counts it, so that engines from before it refuse to work there.
    #[staticmethod]
    fn forked() {
        FORKS.fetch_add(1, Ordering::Relaxed);
    }

    /// The interpreter ends: threads that still run a loop come to rest first.
    #[staticmethod]
    fn end_threads(py: Python<'_>) {
        ending::begin(py);
    }

    /// Ends what was forgotten while the engine could not be used.
    fn let_go(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.lock(py)?;
        self.end_forgotten(&mut core);
        self.finish(py, core)
    }

    /// Drops what the engine holds of Python; it is not used any more.
    fn clear(&self, py: Python<'_>) -> PyResult<()> {
        let mut core = self.lock(py)?;
        let held = (
            core.engine.take_values(),
            std::mem::take(&mut core.workers),
            std::mem::take(&mut core.waiters),
            std::mem::take(&mut core.early),
        );
        drop(core);
        drop(held);
        Ok(())
    }
}

impl Engine {
    fn around(made: engine::Engine, host: Py<Host>) -> Engine {
        let descriptor = made.descriptor();
        let read_at = (made.now(), Instant::now());
        let core = Core {
            engine: made,
            waiters: Waiters::default(),
            workers: Workers::default(),
            batch: Some(Batch::new()),
            turn_began: 0,
            read_at,
            flusher: None,
            streak: Streak::new(),
            senders: Senders::default(),
            waits: Waits::default(),
            send_pacer: Pacer::default(),
            acknowledgement_pacer: Pacer::default(),
            handlers_due: BTreeSet::new(),
            early: Vec::new(),
            is_early_due: false,
        };
        Engine {
            core: TryLock::new(core),
            host,
            thread: this_thread(),
            forks: FORKS.load(Ordering::Relaxed),
            descriptor,
            forgotten: Mutex::default(),
            generation: AtomicU64::new(0),
        }
    }

    pub(crate) fn host(&self, _py: Python<'_>) -> &Host {
        self.host.get()
    }

    /// A time of the engine's on the host loop's clock, in seconds.
    pub(crate) fn host_time(&self, py: Python<'_>, time: Time) -> PyResult<f64> {
        let now = self.lock(py)?.clock();
        let late = now.saturating_since(time) as f64;
        let left = time.saturating_since(now) as f64 - late;
        Ok(self.host(py).now(py)? + left / 1e9)
    }

    /// The one way to the engine. The guard must be gone before anything of Python is called.
    ///
    /// # Errors
    /// `UsedAfterFork` in a child process, `WrongThread` in another thread.
    #[inline]
    pub(crate) fn lock(&self, py: Python<'_>) -> PyResult<Locked<'_, Core>> {
        // Before the lock: another thread that held it while it makes its error would refuse the
        // engine to its own.
        self.check_caller(py)?;
        self.core.try_lock().ok_or_else(|| wrong_thread(py))
    }

    /// Refuses other threads, and the child of a fork.
    #[inline]
    pub(crate) fn check_caller(&self, py: Python<'_>) -> PyResult<()> {
        let is_here = self.thread == this_thread() && self.forks == FORKS.load(Ordering::Relaxed);
        match is_here && !ending::has_begun() {
            true => Ok(()),
            false => self.check_odd_caller(py),
        }
    }

    #[cold]
    fn check_odd_caller(&self, py: Python<'_>) -> PyResult<()> {
        ending::stay(py);
        if self.forks != FORKS.load(Ordering::Relaxed) {
            let text = "a node cannot be used after fork: open one in the child";
            return Err(errors::error(py, "UsedAfterFork", text, None));
        }
        if self.thread == this_thread() {
            return Ok(());
        }
        Err(wrong_thread(py))
    }

    /// Ends what nobody can use any more. Where the engine cannot be used its loop does it soon.
    pub(crate) fn forget(slf: &Bound<'_, Engine>, what: Forgotten) {
        let (py, own) = (slf.py(), slf.get());
        own.forgotten().push(what);
        if own.forks != FORKS.load(Ordering::Relaxed) {
            return;
        }
        if own.thread == this_thread()
            && let Some(mut core) = own.core.try_lock()
        {
            own.end_forgotten(&mut core);
            // The loop may have ended already, and then nothing is left to be flushed.
            own.finish(py, core).ok();
            return;
        }
        own.host(py).call_soon(slf, intern!(py, "let_go")).ok();
    }

    pub(crate) fn end_forgotten(&self, core: &mut Core) {
        let forgotten = std::mem::take(&mut *self.forgotten());
        for what in forgotten {
            match what {
                Forgotten::Peer(peer) => core.engine.close_peer(peer),
                Forgotten::Reply(node, request) => core.end_reply(node, request),
            }
        }
    }

    fn forgotten(&self) -> MutexGuard<'_, Vec<Forgotten>> {
        self.forgotten
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives the engine back after a call; what it queued outside of a turn is flushed soon.
    #[inline(always)]
    pub(crate) fn finish(&self, py: Python<'_>, mut core: Locked<'_, Core>) -> PyResult<()> {
        match core.engine.wants_flush() {
            true => self.flush_soon(py, core),
            false => Ok(()),
        }
    }

    /// The same after a message. The last one of a call is written at once if it follows a pause.
    #[inline(always)]
    pub(crate) fn finish_send(
        &self,
        py: Python<'_>,
        mut core: Locked<'_, Core>,
        is_last: bool,
    ) -> PyResult<()> {
        if is_last && core.send_pacer.is_due() {
            let core = &mut *core;
            core.send_pacer.write(&mut core.engine);
        }
        self.finish(py, core)
    }

    #[inline(never)]
    fn flush_soon(&self, py: Python<'_>, mut core: Locked<'_, Core>) -> PyResult<()> {
        let parked = match core.flusher.take() {
            Some(token) => core.waiters.take_signal(token),
            None => None,
        };
        drop(core);
        self.host(py).wake_flusher(py, parked)
    }

    /// What a task that has sent for long awaits, so that others run; none if it may go on.
    pub(crate) fn pause(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let mut core = self.lock(py)?;
        if !core.streak.is_over() {
            return Ok(None);
        }
        core.streak.end();
        drop(core);
        self.host(py).checkpoint(py)
    }

    /// Withdraws whatever a token stands for; its task is gone.
    pub(crate) fn abort(&self, py: Python<'_>, token: u64) -> PyResult<()> {
        let mut core = self.lock(py)?;
        let taken = core.waiters.take(token);
        let parts = match &taken {
            Some(Entry::Call {
                call: Some(call), ..
            }) => {
                core.engine.cancel(*call);
                Vec::new()
            }
            Some(Entry::Group { group, .. }) => core.waiters.drop_group(*group),
            _ => Vec::new(),
        };
        for part in parts {
            core.cancel_part(part);
        }
        self.finish(py, core)?;
        drop(taken);
        Ok(())
    }

    /// Gives the engine back, and resumes the tasks that still sleep with these tokens.
    pub(crate) fn resume_tokens(
        &self,
        py: Python<'_>,
        mut core: Locked<'_, Core>,
        mut tokens: Vec<u64>,
    ) -> PyResult<()> {
        let waiting = core.waiters.take_signals(&mut tokens);
        self.finish(py, core)?;
        self.resume_all(py, waiting)
    }

    /// Refuses a second reader of a stream or subscription while the first sleeps with this token.
    pub(crate) fn check_one_reader(
        &self,
        py: Python<'_>,
        token: Option<u64>,
        text: &str,
    ) -> PyResult<()> {
        let Some(token) = token else { return Ok(()) };
        let Some(first) = self.lock(py)?.waiters.waiter(py, token) else {
            return Ok(());
        };
        // asyncio tells a cancelled task only when that runs next.
        let sleeper = first.get().sleeper().bind(py);
        if self.host(py).has_futures() && sleeper.call_method0("cancelled")?.is_truthy()? {
            return Ok(());
        }
        Err(errors::configuration(py, text))
    }

    /// Resumes waiters that have left the table, each with `None`.
    pub(crate) fn resume_all(&self, py: Python<'_>, waiters: Vec<Py<Waiter>>) -> PyResult<()> {
        for waiter in waiters {
            self.host(py).resume(py, &waiter, Ok(py.None()))?;
        }
        Ok(())
    }
}

impl Core {
    pub(crate) fn node(&mut self, key: NodeKey) -> Option<&mut NodeEntry> {
        NodeEntry::of(&mut self.engine, key)
    }

    #[inline]
    pub(crate) fn peer(&mut self, key: PeerKey) -> Option<&mut PeerEntry> {
        PeerEntry::of(&mut self.engine, key)
    }

    #[inline]
    pub(crate) fn connection(&mut self, key: ConnectionKey) -> Option<&mut ConnectionEntry> {
        self.engine.connection_value(key)?.get_or_default()
    }

    /// The engine's clock now: its own reading may be as old as the last turn.
    pub(crate) fn clock(&self) -> Time {
        let (time, instant) = self.read_at;
        time.after_nanos(instant.elapsed().as_nanos() as u64)
    }

    /// Nobody can answer any more: the caller is told instead of waiting for its deadline.
    fn end_reply(&mut self, node: NodeKey, (peer, id): Key) {
        if let Some(node) = self.node(node) {
            node.counters.unanswered += 1;
        }
        let chosen = Fault::handler_failure();
        // The caller may be gone: then nobody needs the fault.
        (self.engine)
            .fault(peer, id, chosen.code, chosen.retry, &chosen.text)
            .ok();
    }

    fn cancel_part(&mut self, token: u64) {
        if let Some(Entry::Part {
            call: Some(call), ..
        }) = self.waiters.take(token)
        {
            self.engine.cancel(call);
        }
    }
}

/// Runs what the end of an object needs of Python. An exception may be on its way then, and stays.
pub(crate) fn collected(act: impl FnOnce(Python<'_>)) {
    Python::attach(|py| {
        let raised = PyErr::take(py);
        act(py);
        if let Some(raised) = raised {
            raised.restore(py);
        }
    });
}

/// A number no other living thread has: the address of something of its own.
#[inline]
fn this_thread() -> usize {
    thread_local!(static HERE: u8 = const { 0 });
    HERE.with(|here| std::ptr::from_ref(here) as usize)
}

#[cold]
fn wrong_thread(py: Python<'_>) -> PyErr {
    let text = "a node is used only in the thread its loop runs in, and not while it is in use";
    errors::error(py, "WrongThread", text, None)
}
