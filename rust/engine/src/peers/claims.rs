//! Verifies a peer's claimed identity, after its HELLO and before ours.

use ztransport_proto::table::Role;
use ztransport_tls::ErrorKind;

use super::Nodes;
use crate::connections::{Connection, Connections, Graceful};
use crate::error::{Failure, FailureKind};
use crate::keys::ConnectionKey;
use crate::node::{Accept, NodeSettings};
use crate::os::Os;

/// Whether the peer on a connection, which has greeted, may call itself what it does.
pub(crate) fn check_claim<O: Os>(
    connections: &Connections<O>,
    nodes: &Nodes<O>,
    connection: ConnectionKey,
) -> Result<(), Failure> {
    let link = connections.get(connection);
    let node = link.and_then(|link| nodes.get(link.node));
    let hello = link.and_then(Connection::hello);
    let (Some(link), Some(node), Some(hello)) = (link, node, hello) else {
        return Ok(());
    };
    let node_id = &hello.node_id;
    if link.identity().is_plain() {
        check_unproven(&node.settings, node_id)?;
    } else {
        link.identity().check_claim(node_id, &hello.roles)?;
    }
    match link.role == Role::Acceptor && !link.identity().is_proven() {
        true => check_not_held(connections, link, node_id),
        false => Ok(()),
    }
}

/// The node id of whoever has dialled in with a certificate is not to be had without one. That we have
/// dialled a node with TLS does not matter: that same node may still dial in plaintext while a cluster
/// is switched.
fn check_not_held<O: Os>(
    connections: &Connections<O>,
    link: &Connection<O>,
    node_id: &str,
) -> Result<(), Failure> {
    let holds = |other: &Connection<O>| {
        is_dialled_in(other, link.node, node_id) && other.identity().is_proven()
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

/// Whoever shows a certificate takes its node id back: others who dialled in under it, without a
/// certificate, finish what runs and leave.
pub(crate) fn displace_unproven<O: Os>(
    connections: &mut Connections<O>,
    nodes: &Nodes<O>,
    connection: ConnectionKey,
) {
    let Some(link) = connections.get(connection) else {
        return;
    };
    let is_meant = link.role == Role::Acceptor && link.identity().is_proven();
    let accepts = nodes.get(link.node).map(|node| node.settings.accepts());
    let (true, Some(Accept::Permissive), Some(hello)) = (is_meant, accepts, link.hello()) else {
        return;
    };
    let displaced = |other: &&Connection<O>| {
        !other.identity().is_proven() && is_dialled_in(other, link.node, &hello.node_id)
    };
    let found = connections.iter().filter(displaced);
    let found: Vec<ConnectionKey> = found.map(|other| other.key).collect();
    let text = "another peer has authenticated with this node id";
    for other in found {
        let failure = not_allowed(text.to_owned(), "let it dial with TLS");
        connections.shut_down(other, Graceful::Displaced(failure));
    }
}

/// Where names are compared, a peer without a certificate has none.
fn check_unproven(settings: &NodeSettings, node_id: &str) -> Result<(), Failure> {
    match &settings.tls {
        Some(tls) if !tls.admits_unproven() => Err(not_allowed(
            format!(
                "the peer speaks plaintext, so that nothing proves that it is node {node_id:?}"
            ),
            "let both sides use TLS, or require identities only once all nodes do",
        )),
        _ => Ok(()),
    }
}

fn is_dialled_in<O: Os>(link: &Connection<O>, node: u32, node_id: &str) -> bool {
    let is_in = link.greeted && link.node == node && link.role == Role::Acceptor;
    let claims = || link.hello().is_some_and(|hello| hello.node_id == node_id);
    is_in && !node_id.is_empty() && claims()
}

fn not_allowed(cause: String, remedy: &'static str) -> Failure {
    Failure::new(FailureKind::Tls(ErrorKind::IdentityNotAllowed), cause).remedied(remedy)
}
