//! Verifies the node id and roles that a peer claims in its HELLO, before this side sends its own
//! HELLO.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ztransport_proto::table::Role;
use ztransport_tls::ErrorKind;

use super::Nodes;
use crate::connections::{Connection, Connections, Graceful};
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::node::{Accept, NodeSettings};
use crate::os::Os;

/// A node id, and whether the peer that claims it is authenticated.
type Claim = (Arc<str>, bool);

/// The node ids that a node's established inbound connections claim, indexed so that admitting one
/// more costs the same however many there are.
#[derive(Default)]
pub(super) struct Claims {
    claimants: BTreeSet<(Claim, ConnectionKey)>,
    by_connection: BTreeMap<ConnectionKey, Claim>,
}

impl Claims {
    fn insert(&mut self, connection: ConnectionKey, claim: Claim) {
        self.claimants.insert((claim.clone(), connection));
        self.by_connection.insert(connection, claim);
    }

    pub(super) fn remove(&mut self, connection: ConnectionKey) {
        if let Some(claim) = self.by_connection.remove(&connection) {
            self.claimants.remove(&(claim, connection));
        }
    }

    /// Returns the connections with this claim. One that has just closed is listed until its end
    /// has been handled.
    fn connections(&self, claim: Claim) -> impl Iterator<Item = ConnectionKey> {
        let from = self
            .claimants
            .range((claim.clone(), ConnectionKey::default())..);
        from.map_while(move |(other, connection)| (*other == claim).then_some(*connection))
    }
}

/// Checks that the peer on a connection may use the node id and roles that its HELLO claims.
pub(crate) fn check_claim<O: Os>(
    connections: &Connections<O>,
    nodes: &Nodes<O>,
    connection: ConnectionKey,
) -> Result<(), Failure> {
    let conn = connections.get(connection);
    let node = conn.and_then(|conn| nodes.get(conn.node));
    let hello = conn.and_then(Connection::hello);
    let (Some(conn), Some(node), Some(hello)) = (conn, node, hello) else {
        return Ok(());
    };
    let node_id = &hello.node_id;
    if conn.identity().is_plain() {
        check_plaintext_allowed(&node.settings, node_id)?;
    } else {
        conn.identity().check_claim(node_id, &hello.roles)?;
    }
    match conn.role == Role::Acceptor && !conn.identity().is_authenticated() {
        true => check_not_held(connections, &node.claims, node_id),
        false => Ok(()),
    }
}

/// Refuses an unauthenticated peer that claims the node id of an authenticated inbound connection.
/// Outbound connections do not count: during a migration to TLS, a node that we dial with TLS may
/// itself still dial in plaintext.
fn check_not_held<O: Os>(
    connections: &Connections<O>,
    claims: &Claims,
    node_id: &str,
) -> Result<(), Failure> {
    let mut holders = claims.connections((node_id.into(), true));
    if !holders.any(|holder| connections.get(holder).is_some()) {
        return Ok(());
    }
    let cause = format!(
        "the peer presents no certificate and claims to be node {node_id:?}, which is connected with one"
    );
    Err(not_allowed(
        cause,
        "let it dial with TLS and its certificate",
    ))
}

/// Records the node id that a newly established inbound connection claims. If it is authenticated,
/// and its listener accepts both TLS and plaintext, the unauthenticated inbound connections that
/// claim the same id are shut down gracefully.
pub(crate) fn record_claim<O: Os>(
    connections: &mut Connections<O>,
    nodes: &mut Nodes<O>,
    connection: ConnectionKey,
) {
    let conn = connections.get(connection);
    let Some(conn) = conn.filter(|conn| conn.role == Role::Acceptor) else {
        return;
    };
    let hello = conn.hello().filter(|hello| !hello.node_id.is_empty());
    let (Some(node), Some(hello)) = (nodes.get_mut(conn.node), hello) else {
        return;
    };
    let node_id: Arc<str> = hello.node_id.as_str().into();
    let is_authenticated = conn.identity().is_authenticated();
    (node.claims).insert(connection, (Arc::clone(&node_id), is_authenticated));
    if is_authenticated && node.settings.accepts() == Accept::Permissive {
        displace_unauthenticated(connections, &mut node.claims, node_id);
    }
}

fn displace_unauthenticated<O: Os>(
    connections: &mut Connections<O>,
    claims: &mut Claims,
    node_id: Arc<str>,
) {
    let text = "another peer has authenticated with this node id";
    for other in claims.connections((node_id, false)).collect::<Vec<_>>() {
        claims.remove(other);
        let failure = not_allowed(text.to_owned(), "let it dial with TLS");
        connections.shut_down(other, Graceful::Displaced(failure));
    }
}

/// Refuses a plaintext peer if the TLS settings restrict which identities may connect, since it has
/// no certificate to prove its identity.
fn check_plaintext_allowed(settings: &NodeSettings, node_id: &str) -> Result<(), Failure> {
    match &settings.tls {
        Some(tls) if !tls.admits_unauthenticated() => Err(not_allowed(
            format!(
                "the peer speaks plaintext, so that nothing proves that it is node {node_id:?}"
            ),
            "let both sides use TLS, or require identities only once all nodes do",
        )),
        _ => Ok(()),
    }
}

fn not_allowed(cause: String, remedy: &'static str) -> Failure {
    Failure::new(FailureKind::Tls(ErrorKind::IdentityNotAllowed), cause).with_remedy(remedy)
}
