//! A node's settings and statistics.

use std::collections::BTreeMap;
use std::sync::Arc;

use ztransport_proto::hello::are_valid_roles;
use ztransport_proto::limits::{Limits, NAME_BYTES_MAX, ROLE_BYTES_MAX, ROLES_MAX};
use ztransport_proto::statistics::Statistics as ProtocolStatistics;
use ztransport_proto::zeebe::Compression;
use ztransport_tls as tls;

use crate::error::{Failure, FailureKind};
use crate::limits::ConnectionLimits;

/// A node's identity and connection limits.
#[derive(Clone, Debug)]
pub struct NodeSettings {
    /// The cluster's name. Peers with another cluster name are refused.
    pub cluster: String,
    /// The node's id, which it sends in its HELLO.
    pub node_id: String,
    /// The address advertised to peers; empty if this node cannot be dialled.
    pub advertise: String,
    /// The roles, such as `broker`, that the node claims in its HELLO.
    pub roles: Vec<String>,
    /// The protocol's limits.
    pub limits: Limits,
    /// The node's TLS keys and trusted CAs.
    pub tls: Option<Arc<tls::Material>>,
    /// Whether listeners accept TLS, plaintext or both. `None` means TLS if `tls` is set, else
    /// plaintext.
    pub accept: Option<Accept>,
    /// Whether the node dials with TLS. `None` means TLS if `tls` is set, else plaintext.
    pub dial: Option<Dialling>,
    /// The limits and timeouts of the node's connections.
    pub connection_limits: ConnectionLimits,
    /// The settings for Zeebe's protocol.
    pub zeebe: ZeebeSettings,
}

/// The transport security that a node's listeners accept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accept {
    /// Only plaintext.
    Plaintext,
    /// Both TLS and plaintext, detected from the first bytes. This serves to migrate a cluster to
    /// TLS node by node.
    Permissive,
    /// Only TLS.
    Tls,
}

/// The transport security of a node's outbound connections. TLS never falls back to plaintext.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialling {
    /// Dial in plaintext.
    Plaintext,
    /// Dial with TLS.
    Tls,
}

/// The settings for Zeebe's protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ZeebeSettings {
    /// Whether listeners accept Zeebe's protocol. Dialling with it is always possible.
    pub is_accepted: bool,
    /// The compression in both directions. All nodes of a cluster must be configured alike.
    pub compression: Compression,
}

/// A snapshot of a node's counters.
#[derive(Clone, Debug, Default)]
pub struct NodeStatistics {
    /// Open connections, inbound and outbound.
    pub connections: usize,
    /// Accepted connections that have not finished their handshake.
    pub handshaking: usize,
    /// The number of plaintext connections by the peer's node id, or by its address if it has sent
    /// no id.
    pub plaintext_connections: BTreeMap<String, usize>,
    /// Connections accepted since the node opened.
    pub accepted: u64,
    /// Connections dialled since the node opened.
    pub dialled: u64,
    /// The number of times that the TLS material was reloaded.
    pub tls_reloads: u64,
    /// Forwarded one-way messages that were lost because the next hop closed or refused them.
    pub undelivered: u64,
    /// One-way messages that were unconfirmed when their connection ended.
    pub possibly_lost: u64,
    /// The number of connections that have ended, by close reason.
    pub closed: BTreeMap<&'static str, u64>,
    /// Bytes read from sockets.
    pub bytes_received: u64,
    /// Bytes written to sockets.
    pub bytes_sent: u64,
    /// The number of turns (loop iterations) that the engine has run.
    pub turns: u64,
    /// The longest turn (loop iteration) in nanoseconds, including the handlers that ran inside it.
    pub turn_nanos_max: u64,
    /// The protocol's counters, summed over open and closed connections.
    pub protocol: ProtocolStatistics,
}

/// A snapshot of a peer's counters.
#[derive(Clone, Debug, Default)]
pub struct PeerStatistics {
    /// The protocol's counters on the current connection.
    pub protocol: ProtocolStatistics,
    /// Bytes read on the current connection.
    pub bytes_received: u64,
    /// Bytes written on the current connection.
    pub bytes_sent: u64,
    /// Bytes that wait to be written.
    pub queue_bytes: usize,
    /// Calls that wait for a connection or for credit.
    pub pending_calls: usize,
    /// The number of times that the peer was redialled.
    pub redials: u64,
    /// One-way messages that were sent and never confirmed, over all connections.
    pub unconfirmed: u64,
}

/// A peer's identity and addresses.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    /// The address that was dialled, or the one the peer came from.
    pub address: String,
    /// This side's address; `None` while there is no connection.
    pub local_address: Option<String>,
    /// Identifies the current connection, if there is one. The local address cannot: all Unix
    /// sockets have the same, and TCP ports are reused.
    pub connection_id: Option<u64>,
    /// The node id in the peer's HELLO.
    pub node_id: String,
    /// The instance number in the peer's HELLO, if it has one (W-100).
    pub instance: Option<u64>,
    /// The address that the peer advertises; empty if it cannot be dialled.
    pub advertise: String,
    /// The largest message that a connected ZT/1 peer accepts, in bytes.
    pub message_bytes_max: Option<u32>,
    /// The most metadata that a ZT/1 peer is known to accept, in bytes.
    pub metadata_bytes_max: u32,
    /// The roles that the peer claims.
    pub roles: Vec<String>,
    /// The connection's protocol: `zt/1`, `zeebe` or `grpc`; empty while there is no connection.
    pub protocol: &'static str,
    /// The negotiated TLS session; `None` in plaintext.
    pub tls: Option<tls::Session>,
    /// Whether the peer came in through a listener.
    pub inbound: bool,
}

impl NodeSettings {
    /// Returns whether listeners accept TLS, plaintext or both. Without an explicit setting, that
    /// is TLS if the node has TLS material.
    pub(crate) fn accepts(&self) -> Accept {
        let by_keys = match self.tls {
            Some(_) => Accept::Tls,
            None => Accept::Plaintext,
        };
        self.accept.unwrap_or(by_keys)
    }

    /// Returns the TLS material to dial with; `None` if the node dials in plaintext.
    pub(crate) fn dials_with(&self) -> Option<&Arc<tls::Material>> {
        match self.dial {
            Some(Dialling::Plaintext) => None,
            _ => self.tls.as_ref(),
        }
    }

    /// Fails if peers must refuse a name or the roles, or if a TLS mode lacks TLS material.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        // The bound port replaces port 0, and has up to four more digits.
        let port_bytes = if self.advertise.ends_with(":0") { 4 } else { 0 };
        for (setting, bytes) in [
            ("cluster", self.cluster.len()),
            ("node_id", self.node_id.len()),
            ("advertise", self.advertise.len() + port_bytes),
        ] {
            if bytes > NAME_BYTES_MAX {
                let text = format!(
                    "{setting} has {bytes} bytes in UTF-8, which peers refuse: shorten it to \
                     {NAME_BYTES_MAX}"
                );
                return Err(Failure::new(FailureKind::Configuration, text));
            }
        }
        if !are_valid_roles(&self.roles) {
            let text = format!(
                "there must be at most {ROLES_MAX} roles, of 1 to {ROLE_BYTES_MAX} bytes each"
            );
            return Err(Failure::new(FailureKind::Configuration, text));
        }
        let setting = match (self.accept, self.dial) {
            (Some(Accept::Tls), _) => "accept=\"tls\"",
            (Some(Accept::Permissive), _) => "accept=\"permissive\"",
            (_, Some(Dialling::Tls)) => "dial=\"tls\"",
            _ => return Ok(()),
        };
        if self.tls.is_some() {
            return Ok(());
        }
        let text = format!("{setting} needs a TLS configuration: give one, or choose plaintext");
        Err(Failure::new(FailureKind::Configuration, text))
    }
}
