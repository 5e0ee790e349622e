//! Graceful leave. Zeebe's own members leave silently and are removed twelve seconds later, but
//! they accept a member's report that it is itself dead. This module sends that report by UDP, and
//! also in probe requests, which are delivered reliably.

use super::Node;
use super::request::Pending;
use super::settings::LEAVE_PROBES_MAX;
use crate::kryo::{MemberState, Record};

impl Node {
    /// Leaves the cluster: notifies all members, and ignores further input. [`Node::is_departed`]
    /// becomes true once the notifications have completed.
    pub fn leave(&mut self) {
        if std::mem::replace(&mut self.leaving, true) {
            return;
        }
        self.own.incarnation += 1;
        self.own.state = Some(MemberState::Dead);
        (self.probe_at, self.gossip_at) = (None, None);
        self.sync.stop();
        self.rumours.clear();
        self.requests.clear();
        self.pending
            .retain(|_, pending| matches!(pending, Pending::Relay(_)));
        let own = self.own.clone();
        self.broadcast(&own);
        self.send_leave_probes();
    }

    fn send_leave_probes(&mut self) {
        let members: Vec<Record> = self.pick(LEAVE_PROBES_MAX, None);
        for member in members {
            if let Some(to) = member.address.clone() {
                self.send_probe(to, &member, Pending::Leave);
            }
        }
    }

    /// Whether this member has left, and all probes that announce it have completed.
    #[must_use]
    pub fn is_departed(&self) -> bool {
        let is_leave_probe = |pending: &Pending| matches!(pending, Pending::Leave);
        self.leaving && !self.pending.values().any(is_leave_probe)
    }
}
