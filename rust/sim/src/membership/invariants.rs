//! Invariants of membership, checked on the members' views from outside their code.

use std::collections::BTreeMap;

use ztransport_gossip::Node;
use ztransport_gossip::wire::State;

use super::world::World;

/// One entry of a member's table: what it knows about the member with some name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ViewEntry {
    /// The member's generation, which is higher after each restart.
    pub generation: u64,
    /// The member's random id, which changes with its generation.
    pub sid: u64,
    /// The member's incarnation.
    pub incarnation: u32,
    /// Whether the member is alive, suspected, dead or has left.
    pub state: State,
}

/// A copy of one member's table of all members (its view) at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// The id of the member whose table this is.
    pub own_sid: u64,
    /// Whether the member whose table this is has started to leave the cluster.
    pub leaving: bool,
    /// The entries of the member table by name, including that of the table's owner.
    pub names: BTreeMap<String, ViewEntry>,
    /// The number of rumours queued for retransmission.
    pub rumours: usize,
    /// The configured limit on the number of members in the table.
    pub members_max: usize,
}

impl Snapshot {
    /// Copies a member's current view.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        let names = node.view().iter().map(|(_, record)| {
            let entry = ViewEntry {
                generation: record.profile.generation,
                sid: record.sid,
                incarnation: record.incarnation,
                state: record.state,
            };
            (record.profile.name.to_string(), entry)
        });
        let names: BTreeMap<String, ViewEntry> = names.collect();
        let own = names.values().find(|entry| entry.sid == node.sid());
        Self {
            own_sid: node.sid(),
            leaving: own.is_some_and(|own| own.state == State::Left),
            rumours: node.rumours(),
            members_max: node.settings().members_max as usize,
            names,
        }
    }
}

/// The description of a violated invariant.
pub type Violation = String;

/// Checks that no entry of a member's table steps back between two snapshots: not to an earlier
/// generation or incarnation, not from left to any other state, and within an incarnation not from
/// dead or suspected towards alive.
///
/// # Errors
/// A message with the name of the entry, and its old and new value.
pub fn check_monotonic(before: &Snapshot, after: &Snapshot) -> Result<(), Violation> {
    for (name, new) in &after.names {
        let Some(old) = before.names.get(name) else {
            continue;
        };
        if regresses(*old, *new) {
            return Err(format!("{name} went back from {old:?} to {new:?}"));
        }
    }
    Ok(())
}

fn regresses(before: ViewEntry, after: ViewEntry) -> bool {
    if (before.generation, before.sid) != (after.generation, after.sid) {
        return (after.generation, after.sid) < (before.generation, before.sid);
    }
    match (before.state, after.state) {
        (State::Left, state) => state != State::Left,
        (_, State::Left) => false,
        (before_state, state) => {
            (after.incarnation, state as u8) < (before.incarnation, before_state as u8)
        }
    }
}

/// Checks that a member's own table lists it as alive under its own id, unless it is leaving.
///
/// # Errors
/// A message with the state that the table lists instead.
pub fn check_self_alive(snapshot: &Snapshot) -> Result<(), Violation> {
    let own = snapshot
        .names
        .values()
        .find(|entry| entry.sid == snapshot.own_sid);
    match own.map(|own| own.state) {
        Some(State::Alive) => Ok(()),
        Some(State::Left) if snapshot.leaving => Ok(()),
        other => Err(format!("a member sees itself as {other:?}")),
    }
}

/// Checks that a table lists no member with a higher incarnation number than that member has really
/// reached. `incarnations` has the real numbers by member id.
///
/// # Errors
/// A message with the member's name and the listed incarnation.
pub fn check_no_invented_incarnation(
    snapshot: &Snapshot,
    incarnations: &BTreeMap<u64, u32>,
) -> Result<(), Violation> {
    for (name, entry) in &snapshot.names {
        if incarnations
            .get(&entry.sid)
            .is_none_or(|&reached| entry.incarnation > reached)
        {
            return Err(format!(
                "{name} never reached incarnation {}",
                entry.incarnation
            ));
        }
    }
    Ok(())
}

/// Checks that a member's table respects its size limit, and that at most one rumour is queued per
/// listed member.
///
/// # Errors
/// A message with the sizes and the limit.
pub fn check_bounded(snapshot: &Snapshot) -> Result<(), Violation> {
    let (count, max) = (snapshot.names.len(), snapshot.members_max);
    if count > max || snapshot.rumours > count {
        return Err(format!(
            "{count} members of {max}, {} rumours",
            snapshot.rumours
        ));
    }
    Ok(())
}

/// Checks that all member tables list the same alive or suspected members, in the same states.
///
/// # Errors
/// A message with the first name on which two tables differ.
pub fn check_same_views(snapshots: &[Snapshot]) -> Result<(), Violation> {
    let present = |snapshot: &Snapshot| -> BTreeMap<String, ViewEntry> {
        let entries = snapshot.names.clone().into_iter();
        entries
            .filter(|(_, entry)| entry.state.is_present())
            .collect()
    };
    let Some(first) = snapshots.first().map(present) else {
        return Ok(());
    };
    for (index, other) in snapshots.iter().map(present).enumerate() {
        let names = first.keys().chain(other.keys());
        if let Some(name) = names
            .into_iter()
            .find(|name| first.get(*name) != other.get(*name))
        {
            let (a, b) = (first.get(name), other.get(name));
            return Err(format!(
                "views 0 and {index} differ about {name}: {a:?} and {b:?}"
            ));
        }
    }
    Ok(())
}

/// Checks the membership invariants after every step of a simulation.
#[derive(Default)]
pub struct InvariantChecker {
    /// For each node: how often its process has started, and the last entry that its table has had
    /// for each member since that start.
    seen: BTreeMap<u32, (u64, Snapshot)>,
    incarnations: BTreeMap<u64, u32>,
}

impl InvariantChecker {
    /// Checks all invariants for the node that has just taken a step, if it is running.
    ///
    /// # Errors
    /// The violated invariant, with the seed that reproduces it.
    pub fn check(&mut self, world: &World, index: u32) -> Result<(), Violation> {
        let node = &world.nodes[index as usize].member;
        if !world.nodes[index as usize].up {
            return Ok(());
        }
        let incarnation = self.incarnations.entry(node.sid()).or_default();
        *incarnation = (*incarnation).max(node.incarnation());
        let generation = world.nodes[index as usize].generation();
        self.check_snapshot(index, generation, Snapshot::of(node))
            .map_err(|violation| format!("seed {}, node {index}: {violation}", world.seed()))
    }

    fn check_snapshot(
        &mut self,
        index: u32,
        generation: u64,
        after: Snapshot,
    ) -> Result<(), Violation> {
        check_self_alive(&after)?;
        check_bounded(&after)?;
        check_no_invented_incarnation(&after, &self.incarnations)?;
        match self.seen.get_mut(&index) {
            Some((same, seen)) if *same == generation => {
                check_monotonic(seen, &after)?;
                // Keep the entries that the member has since removed from its table, to detect one
                // that returns in an older state.
                seen.names.extend(after.names);
            }
            _ => drop(self.seen.insert(index, (generation, after))),
        }
        Ok(())
    }

    /// Records the current id and incarnation of every node. Call this before the first check.
    pub fn register_nodes(&mut self, world: &World) {
        for node in &world.nodes {
            self.incarnations
                .insert(node.member.sid(), node.member.incarnation());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::Protection;
    use ztransport_gossip::Settings;

    fn entry(generation: u64, incarnation: u32, state: State) -> ViewEntry {
        ViewEntry {
            generation,
            sid: 10 + generation,
            incarnation,
            state,
        }
    }

    fn snapshot(seen: ViewEntry) -> Snapshot {
        Snapshot {
            own_sid: 1,
            names: [("x".to_owned(), seen)].into(),
            members_max: 1,
            ..Snapshot::default()
        }
    }

    #[test]
    fn a_member_table_entry_that_reverts_to_an_older_state_is_detected() {
        let regressions = [
            (entry(1, 3, State::Dead), entry(1, 3, State::Alive)),
            (entry(1, 3, State::Left), entry(1, 9, State::Alive)),
            (entry(1, 3, State::Alive), entry(1, 2, State::Alive)),
            (entry(2, 0, State::Alive), entry(1, 9, State::Alive)),
        ];
        for (before, after) in regressions {
            assert!(
                check_monotonic(&snapshot(before), &snapshot(after)).is_err(),
                "{before:?} {after:?}"
            );
            assert!(
                check_monotonic(&snapshot(after), &snapshot(before)).is_ok(),
                "{after:?} {before:?}"
            );
        }
    }

    #[test]
    fn a_member_that_does_not_see_itself_alive_is_detected() {
        let mut own = snapshot(entry(1, 0, State::Alive));
        own.own_sid = 11;
        assert!(check_self_alive(&own).is_ok());
        for state in [State::Suspect, State::Dead, State::Left] {
            own.names.insert("x".to_owned(), entry(1, 0, state));
            assert!(check_self_alive(&own).is_err());
        }
        own.leaving = true;
        assert!(check_self_alive(&own).is_ok());
        own.own_sid = 12;
        assert!(check_self_alive(&own).is_err());
    }

    #[test]
    fn a_member_listed_with_an_incarnation_number_that_it_never_reached_is_detected() {
        let view = snapshot(entry(1, 3, State::Alive));
        assert!(check_no_invented_incarnation(&view, &[(11, 3)].into()).is_ok());
        assert!(check_no_invented_incarnation(&view, &[(11, 2)].into()).is_err());
        assert!(check_no_invented_incarnation(&view, &BTreeMap::new()).is_err());
    }

    #[test]
    fn an_oversized_member_table_or_rumour_queue_is_detected() {
        let mut view = snapshot(entry(1, 0, State::Alive));
        assert!(check_bounded(&view).is_ok());
        view.rumours = 2;
        assert!(check_bounded(&view).is_err());
        (view.rumours, view.members_max) = (0, 0);
        assert!(check_bounded(&view).is_err());
    }

    #[test]
    fn the_checker_reports_a_reverted_table_entry_with_the_simulations_random_seed() {
        let mut world = World::formed(3, 77, &Settings::default(), Protection::Modelled);
        let mut checker = InvariantChecker::default();
        checker.register_nodes(&world);
        assert_eq!(checker.check(&world, 1), Ok(()));
        let seen = &mut checker.seen.get_mut(&1).unwrap().1;
        seen.names.get_mut("member-00002").unwrap().incarnation = 4;
        let violation = checker.check(&world, 1).unwrap_err();
        assert!(
            violation.starts_with("seed 77, node 1: member-00002 went back"),
            "{violation}"
        );
        world.restart(1, &[]);
        assert_eq!(
            checker.check(&world, 1),
            Ok(()),
            "a restart resets the history"
        );
    }

    #[test]
    fn the_checker_detects_a_forgotten_member_returning_in_an_older_state() {
        let mut checker = InvariantChecker {
            incarnations: [(1, 0), (11, 9)].into(),
            ..InvariantChecker::default()
        };
        let mut see = |seen: Option<ViewEntry>| {
            let own = ViewEntry {
                sid: 1,
                ..entry(1, 0, State::Alive)
            };
            let mut after = Snapshot {
                own_sid: 1,
                members_max: 2,
                ..Snapshot::default()
            };
            after.names.insert("own".to_owned(), own);
            after.names.extend(seen.map(|seen| ("x".to_owned(), seen)));
            checker.check_snapshot(0, 1, after)
        };
        assert_eq!(see(Some(entry(1, 3, State::Dead))), Ok(()));
        assert_eq!(see(None), Ok(()));
        assert!(see(Some(entry(1, 3, State::Alive))).is_err());
    }

    #[test]
    fn member_tables_that_disagree_about_a_live_member_are_detected() {
        let view = |state| snapshot(entry(1, 0, state));
        assert!(check_same_views(&[view(State::Alive), view(State::Alive)]).is_ok());
        assert!(check_same_views(&[view(State::Alive), view(State::Suspect)]).is_err());
        assert!(check_same_views(&[view(State::Alive), Snapshot::default()]).is_err());
        assert!(check_same_views(&[view(State::Dead), Snapshot::default()]).is_ok());
    }
}
