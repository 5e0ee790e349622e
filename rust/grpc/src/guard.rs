//! The per-connection state of flood protection (`flood.rs`) and timeouts (`keepalive.rs`).

use h2::PingPong;
use ztransport_proto::external::SendProgress;
use ztransport_proto::limits::Limits;
use ztransport_proto::overhead::Overhead;
use ztransport_proto::time::Time;

use crate::limits::{OVERHEAD_FRAMES_PER_MESSAGE, calls_max};
use crate::progress::{Backlog, Reporter};

#[derive(Debug)]
pub(crate) struct Guard {
    pub(crate) overhead: Overhead,
    /// The number of calls that the client cancelled later than the socket read that opened them.
    /// These are no rapid-reset attack, so like completed calls they raise the client's allowance
    /// of control frames.
    pub(crate) cancelled: u64,
    /// The time of the client's last input.
    pub(crate) received_at: Time,
    pub(crate) pinged_at: Time,
    pub(crate) ping: Option<PingPong>,
    /// The latest measurement of the output.
    pub(crate) progress: SendProgress,
    /// The output ahead of the unanswered ping, until it has left.
    pub(crate) backlog: Option<Backlog>,
    /// The last time at which a part of such output has left.
    pub(crate) moved_at: Option<Time>,
    pub(crate) reporter: Reporter,
    /// The time since which the connection has had no call.
    pub(crate) idle_since: Option<Time>,
}

impl Guard {
    pub(crate) fn new(limits: &Limits, now: Time) -> Self {
        Self {
            overhead: Overhead::new(Self::burst(limits), limits.overhead_per_second, now),
            cancelled: 0,
            received_at: now,
            pinged_at: now,
            ping: None,
            progress: SendProgress::default(),
            backlog: None,
            moved_at: None,
            reporter: Reporter::default(),
            idle_since: Some(now),
        }
    }

    /// The burst allowance of control frames, large enough for a client to cancel all its calls at
    /// once.
    pub(crate) fn burst(limits: &Limits) -> u32 {
        (limits.overhead_burst).saturating_add(OVERHEAD_FRAMES_PER_MESSAGE * calls_max(limits))
    }
}
