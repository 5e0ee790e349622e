//! Dialling and redialling. An attempt tries a host's addresses in parallel, with staggered starts,
//! and failed attempts are separated by a jittered backoff.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use socket2::SockAddr;
use ztransport_grpc::Target;
use ztransport_proto::hello::{GOSSIP_ONLY, STAND_IN};
use ztransport_proto::protocol::Protocols;
use ztransport_proto::table::Role;
use ztransport_proto::time::Time;
use ztransport_tls::Alpn;

use super::nodes::{Node, Nodes};
use super::{Peers, Stage, down};
use crate::address::Address;
use crate::batch::PeerEvent;
use crate::connections::{Close, Connections, Filter, Parts};
use crate::error::{Failure, FailureKind};
use crate::keys::{ConnectionKey, PeerKey};
use crate::limits::{
    ConnectionLimits, EARLY_REDIAL_NANOS_MIN, NEXT_ADDRESS_CONNECTED_NANOS, NEXT_ADDRESS_NANOS,
};
use crate::os::{Os, Owner};
use crate::value::Value;

/// The protocol of an outbound connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// ZT/1.
    #[default]
    Zt,
    /// ZT/1 that carries only gossip (W-98). A membership dials it.
    Gossip {
        /// Whether the acceptor may list the connection while it has no other with this node.
        is_stand_in: bool,
    },
    /// Zeebe's cluster messaging.
    Zeebe,
    /// gRPC, as a client.
    Grpc,
}

/// The options of [`Engine::connect`](crate::Engine::connect).
#[derive(Clone, Debug, Default)]
pub struct DialOptions<'a> {
    /// Whether all `connect` calls for the same address share one peer. A pooled peer is redialled
    /// when its connection is lost.
    pub is_pooled: bool,
    /// Whether an unpooled peer's connection is replaced at its maximum age, as a pooled one's is.
    /// With ZT/1, that includes the other side's maximum age and the expiry of a certificate.
    pub is_renewed: bool,
    /// The name of the pool. Only `connect` calls that give the same name share a peer.
    pub pool: &'a str,
    /// The protocol to use.
    pub protocol: Protocol,
    /// The name that the server's certificate must contain, instead of the address's host. With
    /// gRPC it is also the host in `:authority`.
    pub server_name: Option<&'a str>,
}

impl DialOptions<'_> {
    /// The options for a pooled ZT/1 peer.
    pub const POOLED: DialOptions<'static> = DialOptions {
        is_pooled: true,
        is_renewed: false,
        pool: "",
        protocol: Protocol::Zt,
        server_name: None,
    };

    /// Returns the options for a connection of the membership.
    pub(crate) fn gossip(is_stand_in: bool) -> DialOptions<'static> {
        DialOptions {
            protocol: Protocol::Gossip { is_stand_in },
            ..DialOptions::default()
        }
    }
}

impl Protocol {
    pub(super) fn is_gossip(self) -> bool {
        matches!(self, Protocol::Gossip { .. })
    }
}

/// The dialling state of a peer.
pub(super) struct Dial {
    pub(super) address: Address,
    pub(super) is_pooled: bool,
    pub(super) is_renewed: bool,
    /// The node that a renewed peer stands for, once it has connected.
    pub(super) node_id: Option<String>,
    /// Whether a renewed peer's connection is retired, and its calls wait for the running attempt.
    pub(super) awaits_successor: bool,
    pool: String,
    pub(super) protocol: Protocol,
    pub(super) server_name: Option<String>,
    pub(super) attempt: Attempt,
    /// The start of the last attempt.
    began_at: Time,
    /// Attempts that have failed since the peer was last up.
    pub(super) failures: u32,
    /// Whether the peer has ever connected. Until it has, a failed attempt removes the peer instead
    /// of starting a redial.
    pub(super) was_up: bool,
    pub(super) last_failure: Option<Failure>,
}

/// The state of the attempt to get a peer's next connection.
pub(super) enum Attempt {
    /// No new connection is needed.
    Idle,
    /// The event loop is resolving the host name.
    Resolving,
    /// The attempt waits in the `DialQueue` to dial these addresses.
    Queued(VecDeque<SockAddr>),
    /// Connections to one or more addresses are being opened.
    Racing(Race),
    /// The next attempt starts at this time.
    BackingOff(Time),
    /// A gRPC server has retired an unused connection. The next attempt starts at the peer's timer.
    Resting,
}

/// A race among the addresses of one name, with staggered starts (RFC 8305, section 5). The first
/// to complete the handshake wins.
pub(super) struct Race {
    pub(super) in_flight: Vec<ConnectionKey>,
    pub(super) candidates: VecDeque<SockAddr>,
    /// The time at which the next address is dialled.
    pub(super) next_at: Time,
}

impl Dial {
    pub(super) fn new(address: Address, options: &DialOptions<'_>) -> Dial {
        Dial {
            address,
            is_pooled: options.is_pooled,
            is_renewed: options.is_renewed,
            node_id: None,
            awaits_successor: false,
            pool: options.pool.to_owned(),
            protocol: options.protocol,
            server_name: options.server_name.map(str::to_owned),
            attempt: Attempt::Idle,
            began_at: Time::ZERO,
            failures: 0,
            was_up: false,
            last_failure: None,
        }
    }

    /// Returns the key under which the peer is pooled: its protocol, address, server name and pool.
    pub(super) fn pool_name(&self) -> String {
        let name = match self.protocol {
            Protocol::Zt => self.address.to_string(),
            Protocol::Gossip { .. } => format!("gossip {}", self.address),
            Protocol::Zeebe => format!("zeebe {}", self.address),
            Protocol::Grpc => format!("grpc {}", self.address),
        };
        match (&self.server_name, self.pool.as_str()) {
            (None, "") => name,
            (server_name, pool) => format!("{name} {server_name:?} {pool}"),
        }
    }

    /// Returns the upper bound of the backoff before the next attempt. It doubles with each
    /// failure.
    pub(super) fn back_off_ms(&self, limits: &ConnectionLimits) -> u64 {
        let doubled = limits
            .redial_base_ms
            .saturating_mul(1 << self.failures.min(20));
        doubled.min(limits.redial_cap_ms)
    }

    pub(super) fn race_mut(&mut self) -> Option<&mut Race> {
        match &mut self.attempt {
            Attempt::Racing(race) => Some(race),
            _ => None,
        }
    }
}

impl Peers {
    /// Starts an attempt to connect. A host name is first handed to the event loop to resolve.
    pub(super) fn begin<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
    ) {
        let Some(peer) = self.get_mut(key) else {
            return;
        };
        let Some(dial) = &mut peer.dial else { return };
        peer.redials += u64::from(dial.was_up);
        dial.began_at = connections.reactor.now();
        match dial.address.clone() {
            Address::Ip(address) => self.pace(connections, nodes, key, [address.into()].into()),
            Address::Unix(path) => match SockAddr::unix(&path) {
                Ok(address) => self.pace(connections, nodes, key, [address].into()),
                Err(error) => {
                    let failure = Failure::unreachable(&dial.address.to_string(), &error);
                    self.attempt_failed(connections, nodes, key, failure);
                }
            },
            Address::Name(host, port) => {
                dial.attempt = Attempt::Resolving;
                let node = peer.node;
                nodes.push_event(node, key, PeerEvent::Resolve { host, port });
            }
        }
    }

    /// Continues an attempt with the result of the name lookup that `PeerEvent::Resolve` requested.
    pub(crate) fn resolved<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        addresses: Result<Vec<SocketAddr>, String>,
    ) {
        let Some(dial) = self.dial_mut(key) else {
            return;
        };
        if !matches!(dial.attempt, Attempt::Resolving) {
            return;
        }
        match addresses {
            Ok(addresses) => self.pace(connections, nodes, key, interleave_families(addresses)),
            Err(text) => {
                let text = format!("the host of {} is not known: {text}", dial.address);
                let failure = Failure::new(FailureKind::ConnectFailed, text);
                self.attempt_failed(connections, nodes, key, failure);
            }
        }
    }

    /// Dials a host's addresses now, or queues them. This comes after the name lookup, because
    /// thousands of lookups may end together.
    ///
    /// A redial after a backoff is always queued, so that an outage does not delay new dials.
    fn pace<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        candidates: VecDeque<SockAddr>,
    ) {
        if self.dial_mut(key).is_some_and(|dial| dial.failures == 0) && self.dials.take_bypass() {
            self.race(connections, nodes, key, candidates);
        } else if let Some(dial) = self.dial_mut(key) {
            dial.attempt = Attempt::Queued(candidates);
            if self.dials.is_empty() {
                connections.reactor.wake();
            }
            self.dials.push(key);
        }
    }

    /// Begins the dial that has been queued longest, if there is one.
    pub(crate) fn dial_next<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
    ) {
        while let Some(key) = self.dials.pop() {
            if let Some(dial) = self.dial_mut(key)
                && let Attempt::Queued(candidates) = &mut dial.attempt
            {
                let candidates = std::mem::take(candidates);
                return self.race(connections, nodes, key, candidates);
            }
        }
    }

    fn race<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        candidates: VecDeque<SockAddr>,
    ) {
        let Some(dial) = self.dial_mut(key) else {
            return;
        };
        let text = format!("no address is known for {}", dial.address);
        dial.attempt = Attempt::Racing(Race {
            in_flight: Vec::new(),
            candidates,
            next_at: Time::ZERO,
        });
        let none = Failure::new(FailureKind::ConnectFailed, text);
        self.try_next(connections, nodes, key, none);
    }

    /// Dials the next of the host's resolved addresses. If none is left and no earlier one is still
    /// connecting, the attempt fails with the last error.
    pub(super) fn try_next<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        mut failure: Failure,
    ) {
        let next_at = connections.reactor.now().after_nanos(NEXT_ADDRESS_NANOS);
        while let Some(race) = self.dial_mut(key).and_then(Dial::race_mut) {
            let Some(address) = race.candidates.pop_front() else {
                if race.in_flight.is_empty() {
                    self.attempt_failed(connections, nodes, key, failure);
                }
                return;
            };
            match self.dial_address(connections, nodes, key, &address) {
                Err(other) => failure = other,
                Ok(connection) => {
                    let Some(race) = self.dial_mut(key).and_then(Dial::race_mut) else {
                        return;
                    };
                    race.in_flight.push(connection);
                    race.next_at = next_at;
                    if !race.candidates.is_empty() {
                        connections.reactor.schedule(next_at, Owner::Peer(key));
                    }
                    return;
                }
            }
        }
    }

    fn dial_address<O: Os>(
        &self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        key: PeerKey,
        address: &SockAddr,
    ) -> Result<ConnectionKey, Failure> {
        let peer = self.get(key).map_err(|_| Failure::closed())?;
        let (node, dial) = (nodes.get(peer.node), peer.dial.as_ref());
        let (node, dial) = node.zip(dial).ok_or_else(Failure::closed)?;
        let dialled: Arc<str> = dial.address.to_string().into();
        let filter =
            dialling_filter(node, dial).map_err(|failure| failure.at(|| dialled.to_string()))?;
        let protocols = dialled_protocols(node, dial)?;
        let socket = connections.reactor.os.connect(address);
        let parts = Parts {
            socket: socket.map_err(|error| Failure::unreachable(&dialled, &error))?,
            filter,
            protocols,
            role: Role::Dialer,
            node: peer.node,
            peer: Some(key),
            dialled: Some(dialled),
            source: None,
            protocol: Arc::clone(&node.protocol),
            limits: Arc::clone(&node.limits),
        };
        connections.add(parts).ok_or_else(|| {
            let cause = "the system cannot watch one more socket";
            Failure::new(FailureKind::ConnectFailed, cause)
                .with_remedy("raise fs.epoll.max_user_watches, or close connections")
        })
    }

    /// Postpones dialling the host's next address, because one address has completed its TCP
    /// handshake. The others remain candidates until a HELLO arrives, since the connected server
    /// may be stalled.
    pub(crate) fn connected<O: Os>(&mut self, connections: &mut Connections<O>, key: PeerKey) {
        let next_at = connections
            .reactor
            .now()
            .after_nanos(NEXT_ADDRESS_CONNECTED_NANOS);
        let race = self.dial_mut(key).and_then(Dial::race_mut);
        if let Some(race) = race.filter(|race| !race.candidates.is_empty()) {
            race.next_at = next_at;
            connections.reactor.schedule(next_at, Owner::Peer(key));
        }
    }

    pub(super) fn attempt_failed<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
        failure: Failure,
    ) {
        if (self.dial_mut(key)).is_some_and(|dial| std::mem::take(&mut dial.awaits_successor)) {
            // The timer fails the queued calls, even if no connection has ended.
            let now = connections.reactor.now();
            connections.reactor.schedule(now, Owner::Peer(key));
        }
        let will_redial = self.will_redial(connections, nodes, key);
        let Some(peer) = self.get_mut(key) else {
            return;
        };
        let Some(dial) = &mut peer.dial else { return };
        dial.attempt = Attempt::Idle;
        dial.last_failure = Some(failure.clone());
        if will_redial {
            let node = peer.node;
            self.back_off(connections, nodes, key);
            let event = PeerEvent::RedialFailed {
                error: failure,
                next_ms: self.next_attempt_ms(connections, key).unwrap_or(0),
            };
            nodes.push_event(node, key, event);
        } else if peer.current.is_none() {
            let was_up = dial.was_up;
            self.finish(
                key,
                match was_up {
                    true => down(Some(failure)),
                    // The peer was never up, so its first dial has failed.
                    false => PeerEvent::ConnectFailed {
                        error: failure,
                        value: Value::default(),
                    },
                },
            );
        }
    }

    /// Whether a peer is dialled again: a pooled one always, a renewed one while it takes calls.
    pub(crate) fn will_redial<O: Os>(
        &self,
        connections: &Connections<O>,
        nodes: &Nodes<O>,
        key: PeerKey,
    ) -> bool {
        let Ok(peer) = self.get(key) else {
            return false;
        };
        let keeps = |dial: &Dial| {
            (dial.is_pooled && dial.was_up)
                || (dial.is_renewed && peer.current.is_some())
                || dial.awaits_successor
        };
        peer.dial.as_ref().is_some_and(keeps)
            && peer.refusal(connections).is_none()
            && nodes.stage(peer.node) < Stage::Closing
    }

    /// Lets a renewed ZT/1 peer outlast `connection`, which is being retired, for one attempt to
    /// dial its successor. [`Peers::replace`] must follow.
    pub(crate) fn await_successor(&mut self, key: PeerKey, connection: ConnectionKey) {
        let peer = self.get_mut(key);
        let peer = peer.filter(|peer| peer.current == Some(connection));
        if let Some(dial) = peer.and_then(|peer| peer.dial.as_mut())
            && dial.is_renewed
            && dial.protocol == Protocol::Zt
        {
            dial.awaits_successor = true;
            if matches!(dial.attempt, Attempt::BackingOff(_)) {
                dial.attempt = Attempt::Idle;
            }
        }
    }

    /// Waits a random time below a doubling bound before the next attempt ("full jitter"), so that
    /// the peers of a restarted node do not all return at once.
    pub(super) fn back_off<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        key: PeerKey,
    ) {
        let Some(peer) = self.get_mut(key) else {
            return;
        };
        let (Some(dial), Some(node)) = (&mut peer.dial, nodes.get(peer.node)) else {
            return;
        };
        let bound_ms = dial.back_off_ms(&node.limits);
        let wait_nanos = connections.reactor.random_below(bound_ms * 1_000_000);
        let until = connections.reactor.now().after_nanos(wait_nanos);
        dial.failures = dial.failures.saturating_add(1);
        dial.attempt = Attempt::BackingOff(until);
        connections.reactor.schedule(until, Owner::Peer(key));
    }

    /// Cuts a peer's backoff short, because a new `connect` suggests that it may be reachable
    /// again.
    pub(super) fn redial_early<O: Os>(&mut self, connections: &mut Connections<O>, key: PeerKey) {
        let Some(dial) = self.dial_mut(key) else {
            return;
        };
        let earliest = dial.began_at.after_nanos(EARLY_REDIAL_NANOS_MIN);
        let at = earliest.max(connections.reactor.now());
        if matches!(dial.attempt, Attempt::BackingOff(until) if until > at) {
            dial.attempt = Attempt::BackingOff(at);
            connections.reactor.schedule(at, Owner::Peer(key));
        }
    }

    /// Postpones the replacement of a connection that a gRPC server has retired before it served a
    /// call, and returns whether it did. Some servers do that to every idle connection, so the next
    /// one is dialled only for a call, or `redial_cap_ms` after the last.
    pub(crate) fn rest<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &Nodes<O>,
        key: PeerKey,
    ) -> bool {
        let will_redial = self.will_redial(connections, nodes, key);
        let Some(peer) = self
            .get_mut(key)
            .filter(|peer| will_redial && peer.is_grpc_server())
        else {
            return false;
        };
        let conn = peer.current.and_then(|current| connections.get(current));
        let received = conn.and_then(|conn| Some(conn.codec.as_ref()?.statistics().received));
        let is_unused = received.is_some_and(|got| {
            got.replies.messages + got.faults.messages + got.streams.messages == 0
        });
        let (Some(dial), Some(node)) = (&mut peer.dial, nodes.get(peer.node)) else {
            return false;
        };
        let until = dial.began_at.after_millis(node.limits.redial_cap_ms);
        let rests =
            is_unused && matches!(dial.attempt, Attempt::Idle) && until > connections.reactor.now();
        if rests {
            dial.attempt = Attempt::Resting;
            connections.reactor.schedule(until, Owner::Peer(key));
        }
        rests
    }

    /// Ends a peer's [rest](Self::rest) early, because a call needs a connection.
    pub(crate) fn wake<O: Os>(&self, connections: &mut Connections<O>, key: PeerKey) {
        if let Some(dial) = self.get(key).ok().and_then(|peer| peer.dial.as_ref())
            && matches!(dial.attempt, Attempt::Resting)
        {
            let earliest = dial.began_at.after_nanos(EARLY_REDIAL_NANOS_MIN);
            connections.reactor.schedule(earliest, Owner::Peer(key));
        }
    }

    /// Returns the milliseconds until the next redial, if the peer is backing off.
    pub(super) fn next_attempt_ms<O: Os>(
        &self,
        connections: &Connections<O>,
        key: PeerKey,
    ) -> Option<u64> {
        match self.get(key).ok()?.dial.as_ref()?.attempt {
            Attempt::BackingOff(until) => {
                Some(until.saturating_since(connections.reactor.now()) / 1_000_000)
            }
            _ => None,
        }
    }

    /// Handles a peer's timer: starts a redial whose backoff is over, or dials the host's next
    /// address if the previous ones are taking too long. The timer may be stale.
    pub(crate) fn due<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        nodes: &mut Nodes<O>,
        key: PeerKey,
    ) {
        let now = connections.reactor.now();
        let Ok(peer) = self.get(key) else { return };
        match peer.dial.as_ref().map(|dial| &dial.attempt) {
            Some(Attempt::BackingOff(until)) if *until <= now => {
                self.begin(connections, nodes, key);
            }
            Some(Attempt::Resting) => self.begin(connections, nodes, key),
            Some(Attempt::Racing(race)) if race.next_at <= now && !race.candidates.is_empty() => {
                self.try_next(connections, nodes, key, Failure::closed());
            }
            _ => {}
        }
    }

    pub(crate) fn drop_attempt<O: Os>(&mut self, connections: &mut Connections<O>, key: PeerKey) {
        let Some(dial) = self.dial_mut(key) else {
            return;
        };
        dial.awaits_successor = false;
        if let Attempt::Racing(race) = std::mem::replace(&mut dial.attempt, Attempt::Idle) {
            race.in_flight
                .into_iter()
                .for_each(|racing| connections.close(racing, Close::Unneeded));
        }
    }
}

fn dialled_protocols(node: &Node, dial: &Dial) -> Result<Protocols, Failure> {
    Ok(match dial.protocol {
        Protocol::Zt => Protocols::Zt,
        Protocol::Gossip { is_stand_in: false } => Protocols::MarkedZt(GOSSIP_ONLY),
        Protocol::Gossip { is_stand_in: true } => Protocols::MarkedZt(GOSSIP_ONLY | STAND_IN),
        Protocol::Zeebe => Protocols::Zeebe(node.settings.zeebe.compression),
        Protocol::Grpc => {
            let authority = dial.address.authority(dial.server_name.as_deref());
            let target = Target::new(&authority, node.settings.dials_with().is_some());
            Protocols::ExternalClient(Arc::new(target.ok_or_else(|| {
                let text = format!("{authority:?} is not a host and port that HTTP/2 can name");
                Failure::new(FailureKind::Configuration, text)
            })?))
        }
    })
}

fn dialling_filter(node: &Node, dial: &Dial) -> Result<Filter, Failure> {
    let Some(tls) = node.settings.dials_with() else {
        return Ok(Filter::plain());
    };
    let alpn = match dial.protocol {
        Protocol::Zt | Protocol::Gossip { .. } => Alpn::Expected,
        Protocol::Zeebe => Alpn::MayBeAbsent,
        Protocol::Grpc => Alpn::Http2,
    };
    let host = dial.server_name.clone();
    let host = host.unwrap_or_else(|| dial.address.host());
    let filter = Filter::dial(tls, &host, alpn).map_err(|error| Failure::tls(&error))?;
    let name = match (&dial.address, &dial.server_name) {
        (Address::Ip(address), None) => node.names.of(*address),
        _ => None,
    };
    Ok(filter.known_as(name))
}

/// Orders resolved addresses so that IPv6 and IPv4 alternate, starting with the family of the first
/// (RFC 8305, section 4).
pub(super) fn interleave_families(addresses: Vec<SocketAddr>) -> VecDeque<SockAddr> {
    let is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (mut first, mut second): (VecDeque<_>, VecDeque<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv6() == is_v6);
    let mut ordered = VecDeque::new();
    while !first.is_empty() || !second.is_empty() {
        ordered.extend(first.pop_front().map(SockAddr::from));
        ordered.extend(second.pop_front().map(SockAddr::from));
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_redial_backoff_doubles_with_each_failure_up_to_its_cap() {
        let mut dial = Dial::new(Address::Name("h".into(), 1), &DialOptions::default());
        let limits = ConnectionLimits {
            redial_base_ms: 50,
            redial_cap_ms: 300,
            ..ConnectionLimits::default()
        };
        let bounds: Vec<_> = (0..5)
            .map(|failures| {
                dial.failures = failures;
                dial.back_off_ms(&limits)
            })
            .collect();
        assert_eq!(bounds, [50, 100, 200, 300, 300]);
    }

    #[test]
    fn resolved_addresses_alternate_between_ipv6_and_ipv4() {
        let addresses = ["[::1]:1", "[::2]:1", "[::3]:1", "10.0.0.1:1"];
        let parsed = addresses.map(|text| text.parse().unwrap());
        let ordered = interleave_families(parsed.to_vec()).into_iter();
        let ordered: Vec<String> = ordered
            .filter_map(|address| address.as_socket().map(|ip| ip.to_string()))
            .collect();
        assert_eq!(ordered, ["[::1]:1", "10.0.0.1:1", "[::2]:1", "[::3]:1"]);
    }
}
