//! Cluster membership as a sans-I/O state machine: SWIM with the Lifeguard extensions, over
//! encrypted and authenticated ("sealed") datagrams.
//!
//! A [`Node`] turns datagrams, commands and a [`Time`] into datagrams, [`Event`]s and its next
//! deadline. It has no clock, socket or thread; its *driver* supplies those. Comments cite the
//! numbered clauses of docs/protocol/gossip.md, such as G-31. [`zeebe`] implements Zeebe's variant
//! of SWIM in the same style.
//!
//! # Example
//!
//! One member joins another, over a network that delivers every datagram immediately.
//!
//! ```
//! use ztransport_gossip::member::REACH_DATAGRAM;
//! use ztransport_gossip::seal::Sealing;
//! use ztransport_gossip::wire::Address;
//! use ztransport_gossip::{Identity, Misuse, Node, Settings, Time};
//!
//! let now = Time::ZERO;
//! let start = |name: &str, port: u16| {
//!     let identity = Identity {
//!         cluster: "orders".into(),
//!         name: name.into(),
//!         address: Address::v4([127, 0, 0, 1], port),
//!         reach: REACH_DATAGRAM,
//!         properties: Vec::new(),
//!         generation: 1,
//!         // In production, the key is secret and the seed is fresh entropy for every start.
//!         sealing: Sealing::choose(Some((0, &[7; 32])), None)?,
//!         seed: port.into(),
//!     };
//!     Node::new(Settings::default(), &identity, now)
//! };
//! let deliver = |from: &mut Node, to: &mut Node| {
//!     let mut datagram = Vec::new();
//!     while from.poll_transmit(&mut datagram).is_some() {
//!         to.handle_datagram(now, from.profile().address, &mut datagram).unwrap();
//!     }
//! };
//!
//! let (mut a, mut b) = (start("a", 7001)?, start("b", 7002)?);
//! b.join(now, &[a.profile().address])?;
//! // Two round trips: the hello and its reply, then the request for the view and the view.
//! for _ in 0..2 {
//!     deliver(&mut b, &mut a);
//!     deliver(&mut a, &mut b);
//! }
//! assert_eq!(&*a.poll_event().unwrap().profile.name, "b");
//! assert!(b.is_joined());
//! assert_eq!(b.view().present(), 2);
//! # Ok::<(), Misuse>(())
//! ```
//!
//! # Terms
//!
//! | Term | Meaning |
//! |---|---|
//! | view | The member table: one member's list of all members and their states. |
//! | claim | A report that a member is in some state, which may be outdated or wrong. |
//! | description | What a member advertises in an `alive` message: name, address and properties. |
//! | hello | A join request, sent to a seed address. |
//! | present | Alive or suspected, as opposed to dead or departed. |
//! | generation | One run of a named member, with its own random id, `sid`. |
//! | incarnation | A counter within a generation, which the member raises to refute a suspicion. |
//! | rumour | A change of one member that is being gossiped. |
//! | digest | A hash of a view. Members whose digests keep differing *sync* (anti-entropy). |
//! | epoch | The number of a cluster key, which each rotation increments. |
// Bans clocks, sockets and threads; clippy.toml has the list.
#![forbid(clippy::disallowed_methods, clippy::disallowed_types)]

// Modules are layered: each may import only those before it in this list.
//
//   time, random, error, limits, wire, broker_info, kryo, seal, member, swim, zeebe
pub mod broker_info;
pub mod error;
pub mod kryo;
pub mod limits;
pub mod member;
pub mod random;
pub mod seal;
pub mod swim;
pub mod time;
pub mod wire;
pub mod zeebe;

pub use error::{Drop, Misuse};
pub use limits::Settings;
pub use swim::{
    Dialled, Event, EventKind, Identity, NetworkFault, Node, Rotation, Statistics, Transmit, Via,
};
pub use time::Time;
