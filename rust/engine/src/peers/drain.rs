//! The state of a node's graceful shutdown (drain). `turn::shutdown` advances it.

use ztransport_proto::time::Time;

use crate::keys::{ConnectionKey, InboundKey, PeerKey};

/// What a node may still begin. Until `Closing`, new work from a peer returns it to `Serving`,
/// because that work may have crossed the node's GOAWAY.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The node does not drain.
    #[default]
    Open,
    /// It works for its peers, and may call, send and dial to do so.
    Serving,
    /// It waits for its own calls and streams, and begins no new ones.
    Finishing,
    /// It waits for its one-way messages to be confirmed, and sends no new ones.
    Confirming,
    /// It closes its connections, and redials nobody.
    Closing,
    /// The drain has ended.
    Drained,
}

#[derive(Default)]
pub(crate) struct Drain {
    pub(crate) stage: Stage,
    /// Whether the application has handlers that are queued or running.
    pub(crate) is_held: bool,
    /// Whether the application has stopped waiting, so that the node serves no longer.
    pub(crate) has_timed_out: bool,
    /// The calls whose handlers wait for this drain. Some may have ended.
    pub(crate) excused: Vec<InboundKey>,
    /// The serial number of the last request before the drain. Those after it are *late*.
    pub(crate) last_early_call: u32,
    /// The streams that the node has opened during the drain. Some may have ended.
    pub(crate) late_streams: Vec<(PeerKey, ConnectionKey, u64)>,
    /// The time at which late requests and streams are aborted.
    pub(crate) late_until: Option<Time>,
    /// Whether the application has no handler or subscription for what its peers may still send.
    pub(crate) serves_nothing: bool,
    /// In `Stage::Confirming`, the time from which idle connections are no longer waited for.
    pub(crate) idle_until: Option<Time>,
    /// The time before which a flush does not examine the node's connections again.
    pub(crate) next_scan_at: Option<Time>,
    /// Whether a flush has left that scan to a timer.
    pub(crate) is_scan_deferred: bool,
}

impl Drain {
    /// Returns to `Serving` if that is still possible.
    pub(crate) fn resume(&mut self) {
        if matches!(self.stage, Stage::Finishing | Stage::Confirming) && !self.has_timed_out {
            (self.stage, self.late_until) = (Stage::Serving, None);
        }
    }

    /// Returns those of a connection's calls that the drain does not wait for.
    pub(crate) fn excused_on(&self, key: ConnectionKey) -> impl Iterator<Item = &InboundKey> {
        (self.excused.iter()).filter(move |call| call.connection == key)
    }
}
