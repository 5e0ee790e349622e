//! Verifies the node id and roles that a peer claims in its HELLO, before this side sends its own
//! HELLO.

use ztransport_proto::table::Role;
use ztransport_tls::ErrorKind;

use super::Nodes;
use crate::connections::{Connection, Connections, Graceful};
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::node::{Accept, NodeSettings};
use crate::os::Os;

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
        true => check_not_held(connections, conn, node_id),
        false => Ok(()),
    }
}

/// Refuses an unauthenticated peer that claims the node id of an authenticated inbound connection.
/// Outbound connections do not count: during a migration to TLS, a node that we dial with TLS may
/// itself still dial in plaintext.
fn check_not_held<O: Os>(
    connections: &Connections<O>,
    conn: &Connection<O>,
    node_id: &str,
) -> Result<(), Failure> {
    let holds = |other: &Connection<O>| {
        is_inbound_as(other, conn.node, node_id) && other.identity().is_authenticated()
    };
    if !connections.iter().any(holds) {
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

/// If `connection` is authenticated, gracefully shuts down the unauthenticated inbound connections
/// that claim the same node id. This applies only to listeners that accept both TLS and plaintext.
pub(crate) fn displace_unauthenticated<O: Os>(
    connections: &mut Connections<O>,
    nodes: &Nodes<O>,
    connection: ConnectionKey,
) {
    let Some(conn) = connections.get(connection) else {
        return;
    };
    let is_match = conn.role == Role::Acceptor && conn.identity().is_authenticated();
    let accepts = nodes.get(conn.node).map(|node| node.settings.accepts());
    let (true, Some(Accept::Permissive), Some(hello)) = (is_match, accepts, conn.hello()) else {
        return;
    };
    let displaced = |other: &&Connection<O>| {
        !other.identity().is_authenticated() && is_inbound_as(other, conn.node, &hello.node_id)
    };
    let found = connections.iter().filter(displaced);
    let found: Vec<ConnectionKey> = found.map(|other| other.key).collect();
    let text = "another peer has authenticated with this node id";
    for other in found {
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

fn is_inbound_as<O: Os>(conn: &Connection<O>, node: u32, node_id: &str) -> bool {
    let is_in = conn.is_established && conn.node == node && conn.role == Role::Acceptor;
    let claims = || conn.hello().is_some_and(|hello| hello.node_id == node_id);
    is_in && !node_id.is_empty() && claims()
}

fn not_allowed(cause: String, remedy: &'static str) -> Failure {
    Failure::new(FailureKind::Tls(ErrorKind::IdentityNotAllowed), cause).with_remedy(remedy)
}
