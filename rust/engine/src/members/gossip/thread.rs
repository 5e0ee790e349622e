//! The gossip thread's loop: waits for the socket, a command or the next deadline.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use ztransport_gossip::Time;

use super::datagrams::{Datagrams, READ_BUFFER_BYTES};
use super::driver::{Change, Driver, Network};
use super::loop_lag::LagMonitor;
use super::queues::{Command, End, Shared, StreamDatagram, StreamInput, ToLoop};
use super::{CHANGES_MAX, RECEIVE_MAX, STACK_BYTES, STREAM_OUTPUT_MAX};

const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// The longest sleep of the gossip thread, so that it checks its stop flag even when it has no
/// deadline.
const WAIT_NANOS_MAX: u64 = 60 * NANOS_PER_SECOND;

/// A handle to the gossip thread. Dropping it stops and joins the thread, except in a forked child.
pub(crate) struct Runner {
    pub(crate) shared: Arc<Shared>,
    /// The UDP socket, for as long as the thread keeps it open.
    pub(crate) socket: Weak<Datagrams>,
    thread: Option<JoinHandle<()>>,
    process: u32,
}

impl Runner {
    pub(crate) fn start(
        driver: Driver,
        socket: Option<Datagrams>,
        resolves: bool,
        shared: Shared,
    ) -> std::io::Result<Runner> {
        let shared = Arc::new(shared);
        let for_thread = Arc::clone(&shared);
        let socket = socket.map(Arc::new);
        let weak = socket.as_ref().map(Arc::downgrade).unwrap_or_default();
        let builder = std::thread::Builder::new()
            .name("zt-gossip".to_owned())
            .stack_size(STACK_BYTES);
        let thread = builder.spawn(move || {
            let _guard = PanicGuard(Arc::clone(&for_thread));
            GossipLoop::new(driver, socket, resolves, for_thread).run();
        })?;
        Ok(Runner {
            shared,
            socket: weak,
            thread: Some(thread),
            process: std::process::id(),
        })
    }

    /// Whether this process started the thread. A forked child has no such thread, and must not
    /// encrypt with the same nonces as its parent.
    pub(crate) fn is_own(&self) -> bool {
        self.process == std::process::id()
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        if !self.is_own() {
            return;
        }
        self.shared.stop();
        if let Some(thread) = self.thread.take() {
            // `PanicGuard` has already reported a panic of the thread.
            let _ = thread.join();
        }
    }
}

/// Notifies the event loop if the thread panics.
struct PanicGuard(Arc<Shared>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.end(End::Failed);
        }
    }
}

struct GossipLoop {
    driver: Driver,
    socket: Option<Arc<Datagrams>>,
    /// The time of the next DNS lookup of the seeds; `None` if no seed is a host name.
    resolve_at: Option<Time>,
    monitor: LagMonitor,
    shared: Arc<Shared>,
    buffer: Box<[u8; READ_BUFFER_BYTES]>,
    ready: Ready,
    converged: bool,
    unsent: u64,
}

/// The reason for a wake-up.
#[derive(Clone, Copy)]
struct Ready {
    /// The event loop has queued commands or datagrams.
    to_thread: bool,
    /// The UDP socket is readable.
    socket: bool,
}

/// Sends UDP datagrams immediately, and collects those that go over connections for the event loop
/// to send.
struct DatagramSink<'a> {
    socket: Option<&'a Datagrams>,
    unsent: &'a mut u64,
    streams: VecDeque<StreamDatagram>,
}

impl Network for DatagramSink<'_> {
    fn datagram(&mut self, to: SocketAddr, bytes: &[u8]) {
        let sent = self.socket.is_some_and(|socket| socket.send(to, bytes));
        *self.unsent += u64::from(!sent);
    }

    fn stream(&mut self, datagram: StreamDatagram) {
        self.streams.push_back(datagram);
    }
}

impl GossipLoop {
    fn new(
        driver: Driver,
        socket: Option<Arc<Datagrams>>,
        resolves: bool,
        shared: Arc<Shared>,
    ) -> GossipLoop {
        let now = shared.now();
        GossipLoop {
            monitor: LagMonitor::new(driver.node.settings().probe_interval_ms, now),
            driver,
            socket,
            resolve_at: resolves.then_some(now),
            shared,
            buffer: Box::new([0; READ_BUFFER_BYTES]),
            ready: Ready {
                to_thread: true,
                socket: true,
            },
            converged: false,
            unsent: 0,
        }
    }

    fn run(mut self) {
        while !self.shared.is_stopping() {
            let now = self.shared.now();
            let resolve = self.resolve(now);
            let wake_loop = self.check_loop_lag(now);
            let streams = self.step(now);
            self.report(now, streams, resolve, wake_loop);
            self.wait();
        }
    }

    /// Handles queued commands, received datagrams and timeouts, and sends the resulting UDP
    /// datagrams. Returns the datagrams to be sent over connections.
    fn step(&mut self, now: Time) -> VecDeque<StreamDatagram> {
        let (commands, inputs) = match self.ready.to_thread {
            true => self.take_input(),
            false => Default::default(),
        };
        for command in commands {
            self.driver.command(now, command);
        }
        let mut sink = DatagramSink {
            socket: self.socket.as_deref(),
            unsent: &mut self.unsent,
            streams: VecDeque::new(),
        };
        for input in inputs {
            self.driver.stream_datagram(now, input, &mut sink);
        }
        if let Some(socket) = self.socket.as_ref().filter(|_| self.ready.socket) {
            for _ in 0..RECEIVE_MAX {
                let Some((length, from)) = socket.receive(&mut self.buffer) else {
                    break;
                };
                self.driver.datagram(now, from, &mut self.buffer[..length]);
            }
        }
        self.driver.node.handle_timeout(now);
        self.driver.transmit(now, &mut sink);
        sink.streams
    }

    fn take_input(&self) -> (VecDeque<Command>, VecDeque<StreamInput>) {
        self.shared.thread_notifier.acknowledge();
        self.shared.to_thread().take()
    }

    /// Whether the seeds' host names are due to be resolved. If so, also sets the time of the
    /// following lookup.
    fn resolve(&mut self, now: Time) -> bool {
        let due = self.resolve_at.is_some_and(|at| at <= now);
        if due {
            self.resolve_at = Some(now.after_millis(self.driver.resolve_interval_ms()));
        }
        due
    }

    /// Reports the event loop's lag to the state machine. Returns whether to wake the loop for a
    /// new measurement.
    fn check_loop_lag(&mut self, now: Time) -> bool {
        let tick = self.monitor.tick(now, self.shared.loop_alive_at());
        if let Some(lag) = tick.lag {
            self.driver.node.report_lag(lag / 1_000_000);
        }
        tick.wake_loop
    }

    /// Hands datagrams, changes and status to the event loop, and wakes it if it has something to
    /// do.
    fn report(
        &mut self,
        now: Time,
        streams: VecDeque<StreamDatagram>,
        resolve: bool,
        wake_loop: bool,
    ) {
        let converged = self.driver.is_converged(now);
        let shared = Arc::clone(&self.shared);
        let mut to_loop = shared.to_loop();
        let mut should_notify = wake_loop || resolve || !streams.is_empty();
        push_streams(&mut to_loop, streams);
        let previous_end = to_loop.end;
        let changed = self.push_changes(&mut to_loop);
        if self.driver.node.is_departed() && matches!(to_loop.end, None | Some(End::Replaced)) {
            to_loop.end = match self.driver.node.is_replaced() {
                true => Some(End::Replaced),
                false => Some(End::Left),
            };
        }
        // Notify when the membership has just ended, for any reason: no later event would wake the
        // loop.
        should_notify |= to_loop.end != previous_end;
        let has_joined = self.driver.node.is_joined() && !to_loop.held && !to_loop.joined;
        to_loop.joined |= has_joined;
        let mut has_changed = changed || has_joined || converged != self.converged;
        has_changed |= self.push_check(&mut to_loop);
        should_notify |= to_loop.dial.is_some();
        to_loop.resolve |= resolve;
        let dropped = to_loop.streams_dropped;
        drop(to_loop);
        self.converged = converged;
        // Publish the status before flagging the change. Otherwise the loop could take the flag,
        // read the old status, and never be woken for the new one.
        has_changed |= self.publish(dropped, changed);
        if has_changed {
            self.shared.to_loop().has_changed = true;
        }
        if should_notify || has_changed {
            self.shared.loop_notifier.notify();
        }
    }

    /// Hands over what the check of a member's reachability needs or has found. Returns whether it
    /// has found a fault.
    fn push_check(&mut self, to_loop: &mut ToLoop) -> bool {
        to_loop.dial = self.driver.poll_dial().or(to_loop.dial);
        let Some(fault) = self.driver.node.poll_network_fault() else {
            return false;
        };
        to_loop.network_fault = Some(fault);
        true
    }

    fn push_changes(&mut self, to_loop: &mut ToLoop) -> bool {
        let before = to_loop.changes.len();
        to_loop.held = false;
        loop {
            if to_loop.changes.len() >= CHANGES_MAX {
                to_loop.held = true;
                break;
            }
            match self.driver.poll_change() {
                Some(Change::Member(seen)) => to_loop.changes.push_back(seen),
                Some(Change::Ended(end)) => to_loop.end = to_loop.end.or(Some(end)),
                None => break,
            }
        }
        to_loop.changes.len() > before
    }

    /// Updates the shared status snapshot. Returns whether the state of key rotation has changed.
    fn publish(&self, streams_dropped: u64, changed: bool) -> bool {
        let node = &self.driver.node;
        let input_dropped = self.shared.to_thread().dropped;
        let mut status = self.shared.status();
        status.statistics.clone_from(node.statistics());
        status.health = node.health();
        status.lag_nanos = self.monitor.lag();
        status.present = node.view().present();
        status.joined = node.is_joined();
        status.converged = self.converged;
        status.unsent = self.unsent;
        status.stream_output_dropped = streams_dropped;
        status.stream_input_dropped = input_dropped;
        // Computing the state of key rotation visits every member, so skip it unless a member has
        // changed, a rotation is in progress, or the keys were renumbered.
        let runs = status.rotation.as_ref().is_none_or(|rotation| {
            rotation.in_progress || rotation.epoch_shift != node.epoch_shift()
        });
        if !node.is_sealed() || !(changed || runs || node.is_rotating()) {
            return false;
        }
        let rotation = Some(node.rotation());
        let has_rotated = status.rotation != rotation;
        status.rotation = rotation;
        has_rotated
    }

    fn wait(&mut self) {
        let deadline = self.next();
        let now = self.shared.now();
        let nanos = deadline.saturating_since(now).min(WAIT_NANOS_MAX);
        let timeout = Timespec {
            tv_sec: (nanos / NANOS_PER_SECOND) as i64,
            tv_nsec: (nanos % NANOS_PER_SECOND) as i64,
        };
        let watched = |fd| PollFd::from_borrowed_fd(fd, PollFlags::IN);
        let thread_notifier = self.shared.thread_notifier.as_fd();
        // Without a socket the wake-up descriptor is watched twice, which does no harm.
        let socket = self.socket.as_ref().map_or(thread_notifier, AsFd::as_fd);
        let mut fds = [watched(thread_notifier), watched(socket)];
        // An interrupted wait is treated as a timeout.
        let _ = poll(&mut fds, Some(&timeout));
        let [to_thread, socket] = fds.map(|fd| !fd.revents().is_empty());
        self.ready = Ready { to_thread, socket };
    }

    fn next(&self) -> Time {
        let resolve = self.resolve_at;
        let own = [
            self.driver.deadline(self.converged),
            resolve,
            Some(self.monitor.deadline()),
        ];
        let first = own.into_iter().flatten().min();
        first.unwrap_or_else(|| self.shared.now().after_nanos(WAIT_NANOS_MAX))
    }
}

fn push_streams(to_loop: &mut ToLoop, streams: VecDeque<StreamDatagram>) {
    for datagram in streams {
        if to_loop.streams.len() < STREAM_OUTPUT_MAX {
            to_loop.streams.push_back(datagram);
        } else {
            to_loop.streams_dropped += 1;
        }
    }
}
