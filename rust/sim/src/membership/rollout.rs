//! An operator who rotates the cluster key of a simulated cluster, with retries and mistakes.

use ztransport_gossip::Node;
use ztransport_gossip::limits::KEY_BYTES;
use ztransport_gossip::seal::{Sealing, fingerprint};

use super::invariants::Violation;
use super::node::{cluster_key, sealing};
use super::world::World;

/// A key that is right for no epoch.
const WRONG_KEY: [u8; KEY_BYTES] = [0; KEY_BYTES];

/// The rollout of the key of one epoch. The next begins when all running members have finished it.
#[derive(Default)]
pub(super) struct Rollout {
    epoch: u8,
}

impl Rollout {
    /// The key of a member that starts now: the newest, or with `is_behind` the one before.
    pub(super) fn sealing(&self, is_behind: bool) -> Sealing {
        sealing(self.epoch.saturating_sub(is_behind.into()))
    }

    /// Begins the next rotation, if the last one has finished everywhere.
    pub(super) fn advance(&mut self, world: &World) {
        self.epoch += u8::from(self.check_finished(world).is_ok());
    }

    /// Gives a member the right key: for the first time, again, or as a correction.
    pub(super) fn give_key(&self, world: &mut World, index: u32) {
        self.install(world, index, &cluster_key(self.epoch));
    }

    /// Gives a member a wrong key. Members without fingerprints are spared, since nobody can tell.
    pub(super) fn give_wrong_key(&self, world: &mut World, index: u32) {
        let profile = world.nodes[index as usize].member.profile();
        if profile.fingerprint.is_some() {
            self.install(world, index, &WRONG_KEY);
        }
    }

    /// Installs a key unless the engine would refuse it.
    fn install(&self, world: &mut World, index: u32, key: &[u8; KEY_BYTES]) {
        let node = &world.nodes[index as usize];
        let rotation = node.member.rotation();
        let is_repeat = rotation.fingerprint == Some(fingerprint(key));
        if node.up && (rotation.epoch != self.epoch || is_repeat || rotation.is_correctable) {
            // This fails for a member that has left, which is fine.
            let _ = world.with(index, |node, now| node.install_key(now, self.epoch, key));
        }
    }

    /// Whether a member has only a wrong key, and so needs a restart.
    pub(super) fn is_locked_out(node: &Node) -> bool {
        let rotation = node.rotation();
        !rotation.in_progress && rotation.fingerprint == Some(fingerprint(&WRONG_KEY))
    }

    /// Checks that a member was locked out only while it was cut off: every member that it knows to
    /// be present has the wrong key too, or has no fingerprints.
    pub(super) fn check_locked_out_alone(node: &Node) -> Result<(), Violation> {
        let right = |key: u64| key != fingerprint(&WRONG_KEY);
        let mut present = node.view().iter().filter(|(_, r)| r.state.is_present());
        match present.find(|(_, record)| record.profile.fingerprint.is_some_and(right)) {
            Some((_, other)) => Err(format!(
                "{} discarded the old key, although {} has another new one",
                node.profile().name,
                other.profile.name
            )),
            None => Ok(()),
        }
    }

    /// Checks that every running member has the newest key and no other.
    pub(super) fn check_finished(&self, world: &World) -> Result<(), Violation> {
        let newest = Some(fingerprint(&cluster_key(self.epoch)));
        for index in world.up() {
            let member = &world.nodes[index as usize].member;
            let rotation = member.rotation();
            if member.is_rotating() || rotation.fingerprint != newest {
                return Err(format!("node {index} has not rotated: {rotation:?}"));
            }
        }
        Ok(())
    }
}
