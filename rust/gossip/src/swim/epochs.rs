//! Makes members that have one cluster key agree on its number, the epoch (G-67).

use crate::time::Time;
use crate::wire::Header;

use super::Node;
use super::input::Arrival;
use super::output::{Content, To};

impl Node {
    /// The amount, modulo 256, by which the epochs have changed since this member has started.
    #[must_use]
    pub const fn epoch_shift(&self) -> u8 {
        self.epoch_shift
    }

    /// Whether this member would adopt the epoch `theirs` for the key that it knows as `own`.
    ///
    /// A joiner follows the cluster, so that its mistake disturbs nobody. Parts that have already
    /// formed need a rule on which both agree. A part in a rotation first finishes it, because its
    /// members do not all have the same keys.
    pub(super) fn yields_epoch(&self, own: u8, theirs: u8) -> bool {
        let is_candidate = self.is_sealed() && !self.leaving && theirs != own;
        is_candidate && ((theirs > own && !self.is_rotating()) || self.is_alone())
    }

    /// Sends a hello to the sender of a datagram with another epoch. That datagram may be a replay,
    /// whereas the reply is fresh, so only the reply changes the epoch.
    pub(super) fn request_epoch(&mut self, arrival: Arrival, header: &Header, own: u8) {
        let to = To::Contact(header.sid, arrival.from, own);
        self.send_by(arrival.via, to, Content::Hello);
    }

    /// Renumbers the keys, so that the one of the epoch `own` has the epoch `theirs`.
    pub(super) fn adopt_epoch(&mut self, now: Time, own: u8, theirs: u8) {
        let shift = theirs.wrapping_sub(own);
        self.epoch_shift = self.epoch_shift.wrapping_add(shift);
        self.keyring.shift_epochs(shift);
        self.forget_sender_keys();
        self.update_description(now, |profile| {
            profile.installed = profile.installed.wrapping_add(shift);
            profile.ready = profile.ready.wrapping_add(shift);
        });
    }
}
