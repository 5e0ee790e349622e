//! Encodes and decodes HELLO, the handshake frame in which each side gives its identity and limits.

use crate::buffer::Reader;
use crate::error::{Error, Reason};
use crate::flow_control::{Shares, Window};
use crate::limits::*;

/// The protocol version that this crate implements.
pub const VERSION: u16 = 1;

// The capability bits 0 to 3 are reserved: 0.15.0 sets them, so they can get no new meaning.

/// The mark of a dialer that has opened this connection only for gossip (W-98).
pub const GOSSIP_ONLY: u64 = 16;

/// The mark of a connection for gossip that the acceptor may list in place of its dialer (W-98).
pub const STAND_IN: u64 = 32;

/// The capability bit of a node that understands the frame LEAVE (W-101).
pub const STREAM_LEAVE: u64 = 64;

/// The local node's identity and limits, which it advertises in HELLO.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The name of the cluster, 1 to 255 bytes: both sides must have the same.
    pub cluster: String,
    /// The name of the node, 1 to 255 bytes.
    pub node_id: String,
    /// The address others can dial, at most 255 bytes, empty when there is none.
    pub advertise: String,
    /// The node's roles: at most [`ROLES_MAX`] names of 1 to [`ROLE_BYTES_MAX`] bytes each.
    pub roles: Vec<String>,
    /// The random number that tells this node from others with its id; 0 for none (W-100).
    pub instance: u64,
    /// The limits and timeouts that this side enforces.
    pub limits: Limits,
}

/// The identity and limits that the peer advertised in its HELLO. The limits constrain what we
/// send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The oldest protocol version that the peer supports.
    pub version_min: u16,
    /// The newest protocol version that the peer supports.
    pub version: u16,
    /// The name of the peer's cluster.
    pub cluster: String,
    /// The peer's node id.
    pub node_id: String,
    /// The address at which the peer can be dialled, or empty if it has none.
    pub advertise: String,
    /// The maximum size of a message to the peer, in bytes.
    pub message_bytes_max: u32,
    /// The maximum number of outstanding requests per subject.
    pub request_window_count: u32,
    /// The maximum number of subjects that we may have announced to the peer at a time.
    pub subjects_max: u32,
    /// The maximum number of unconsumed one-way messages per subject.
    pub subject_window_count: u32,
    /// The maximum number of concurrent streams that we may open.
    pub streams_max: u32,
    /// The maximum number of unconsumed messages per stream.
    pub stream_window_count: u32,
    /// The maximum bytes that the peer buffers for this connection.
    pub connection_bytes_max: u64,
    /// The maximum size of one message's metadata, in bytes.
    pub metadata_bytes_max: u32,
    /// The peer closes the connection if it receives nothing for this long.
    pub liveness_timeout_ms: u32,
    /// Bit flags for the protocol extensions that the peer supports, such as [`STREAM_LEAVE`].
    pub capabilities: u64,
    /// The roles of the peer's node.
    pub roles: Vec<String>,
    /// The random number that tells the peer's node from others with its id; 0 for none (W-100).
    pub instance: u64,
}

/// The tags of HELLO's fields, which must appear in ascending order (W-9).
mod tag {
    pub(super) const VERSIONS: u16 = 1;
    pub(super) const CLUSTER: u16 = 2;
    pub(super) const NODE_ID: u16 = 3;
    pub(super) const ADVERTISE: u16 = 4;
    pub(super) const MESSAGE: u16 = 5;
    pub(super) const REQUESTS: u16 = 6;
    pub(super) const SUBJECTS: u16 = 7;
    pub(super) const STREAMS: u16 = 8;
    pub(super) const CONNECTION: u16 = 9;
    pub(super) const METADATA: u16 = 10;
    pub(super) const LIVENESS: u16 = 11;
    pub(super) const CAPABILITIES: u16 = 12;
    pub(super) const ROLES: u16 = 13;
    pub(super) const INSTANCE: u16 = 14;
}

impl Hello {
    /// The minimum limits that every peer supports, which apply until its HELLO arrives (W-11).
    #[must_use]
    pub fn initial() -> Self {
        Self {
            version_min: VERSION,
            version: VERSION,
            cluster: String::new(),
            node_id: String::new(),
            advertise: String::new(),
            message_bytes_max: MESSAGE_BYTES_INITIAL,
            request_window_count: REQUEST_WINDOW_COUNT_INITIAL,
            subjects_max: SUBJECTS_INITIAL,
            subject_window_count: SUBJECT_WINDOW_COUNT_INITIAL,
            streams_max: STREAMS_INITIAL,
            stream_window_count: STREAM_WINDOW_COUNT_INITIAL,
            connection_bytes_max: CONNECTION_BYTES_INITIAL,
            metadata_bytes_max: METADATA_BYTES_INITIAL,
            liveness_timeout_ms: TIMEOUT_MS_CEILING,
            capabilities: 0,
            roles: Vec::new(),
            instance: 0,
        }
    }

    /// The division of the peer's memory budget for this connection among requests, messages and
    /// replies.
    #[inline]
    #[must_use]
    pub const fn shares(&self) -> Shares {
        Shares {
            bytes: self.connection_bytes_max,
            message_bytes: self.message_bytes_max,
        }
    }

    /// The maximum flow-control window of each subject that we send on.
    #[inline]
    #[must_use]
    pub const fn subject_window(&self) -> Window {
        Window {
            count: self.subject_window_count,
            bytes: self.shares().flow(),
        }
    }

    /// The maximum flow-control window of each stream that we send on.
    #[inline]
    #[must_use]
    pub const fn stream_window(&self) -> Window {
        Window {
            count: self.stream_window_count,
            bytes: self.shares().flow(),
        }
    }

    /// Decodes the body of a HELLO frame. Unknown fields are skipped. The versions, cluster and
    /// node id are required; any other missing field keeps its value from `Hello::initial`.
    pub fn decode(body: &[u8]) -> Result<Self, Error> {
        if body.len() > HELLO_BYTES_MAX {
            return Err(bad("HELLO is longer than 4 KiB"));
        }
        let mut hello = Self {
            version: 0,
            ..Self::initial()
        };
        let mut reader = Reader::new(body);
        let mut last = 0;
        while !reader.rest().is_empty() {
            let (tag, value) =
                field(&mut reader).ok_or_else(|| bad("a field of HELLO is truncated"))?;
            if tag <= last {
                return Err(bad("the fields of HELLO do not ascend"));
            }
            last = tag;
            hello.set(tag, value)?;
        }
        hello.check()
    }

    fn set(&mut self, tag: u16, value: &[u8]) -> Result<(), Error> {
        let mut reader = Reader::new(value);
        self.set_field(tag, &mut reader)
            .ok_or_else(|| bad("a field of HELLO is malformed"))?;
        let known = (tag::VERSIONS..=tag::INSTANCE).contains(&tag);
        if known && !reader.rest().is_empty() {
            return Err(bad("a field of HELLO is too long"));
        }
        Ok(())
    }

    fn set_field(&mut self, tag: u16, value: &mut Reader<'_>) -> Option<()> {
        match tag {
            tag::VERSIONS => (self.version_min, self.version) = (value.u16()?, value.u16()?),
            tag::CLUSTER => self.cluster = name(value)?,
            tag::NODE_ID => self.node_id = name(value)?,
            tag::ADVERTISE => self.advertise = name(value)?,
            tag::MESSAGE => self.message_bytes_max = value.u32()?,
            tag::REQUESTS => self.request_window_count = value.u32()?,
            tag::SUBJECTS => {
                (self.subjects_max, self.subject_window_count) = (value.u32()?, value.u32()?);
            }
            tag::STREAMS => {
                (self.streams_max, self.stream_window_count) = (value.u32()?, value.u32()?);
            }
            tag::CONNECTION => self.connection_bytes_max = value.u64()?,
            tag::METADATA => self.metadata_bytes_max = value.u32()?,
            tag::LIVENESS => self.liveness_timeout_ms = value.u32()?,
            tag::CAPABILITIES => self.capabilities = value.u64()?,
            tag::ROLES => self.roles = roles(value)?,
            tag::INSTANCE => self.instance = value.u64()?,
            _ => {}
        }
        Some(())
    }

    fn check(self) -> Result<Self, Error> {
        if self.version == 0 || self.cluster.is_empty() || self.node_id.is_empty() {
            return Err(bad("HELLO has no versions, no cluster or no node id"));
        }
        if !(self.version_min..=self.version).contains(&VERSION) {
            return Err(Error::new(
                Reason::BadVersion,
                "the two sides share no protocol version",
            ));
        }
        match self.limits().validate() {
            Ok(()) => Ok(self),
            Err(out) => Err(Error::new(Reason::BadHello, out.to_string())),
        }
    }

    /// Copies the values that this HELLO advertises into a `Limits`, with defaults for its other
    /// fields, so that `Limits::validate` can check them.
    fn limits(&self) -> Limits {
        Limits {
            message_bytes_max: self.message_bytes_max,
            connection_bytes_max: self.connection_bytes_max,
            request_window_count: self.request_window_count,
            subjects_max: self.subjects_max,
            subject_window_count: self.subject_window_count,
            streams_max: self.streams_max,
            stream_window_count: self.stream_window_count,
            metadata_bytes_max: self.metadata_bytes_max,
            ping_interval_ms: self.liveness_timeout_ms / 3,
            liveness_timeout_ms: self.liveness_timeout_ms,
            ..Limits::default()
        }
    }
}

fn bad(detail: &'static str) -> Error {
    Error::new(Reason::BadHello, detail)
}

fn field<'a>(reader: &mut Reader<'a>) -> Option<(u16, &'a [u8])> {
    let (tag, length) = (reader.u16()?, reader.u16()?);
    Some((tag, reader.bytes(length.into())?))
}

fn name(value: &mut Reader<'_>) -> Option<String> {
    let bytes = value.bytes(value.rest().len())?;
    let name = str::from_utf8(bytes).ok()?;
    (name.len() <= NAME_BYTES_MAX).then(|| name.to_owned())
}

fn roles(value: &mut Reader<'_>) -> Option<Vec<String>> {
    let mut roles = Vec::new();
    while let Some(length) = value.u8() {
        let role = str::from_utf8(value.bytes(length.into())?).ok()?;
        roles.push(role.to_owned());
    }
    are_valid_roles(&roles).then_some(roles)
}

/// Whether the number and lengths of `roles` are within what HELLO allows.
#[must_use]
pub fn are_valid_roles(roles: &[String]) -> bool {
    let fits = |role: &String| (1..=ROLE_BYTES_MAX).contains(&role.len());
    roles.len() <= ROLES_MAX && roles.iter().all(fits)
}

/// Encodes the body of HELLO for `settings`. The caller must keep names within 255 bytes, or the
/// peer refuses the handshake.
#[must_use]
pub fn encode(settings: &Settings) -> Vec<u8> {
    encode_marked(settings, 0)
}

/// Like [`encode`], with `marks`: capability bits that describe one connection.
pub(crate) fn encode_marked(settings: &Settings, marks: u64) -> Vec<u8> {
    let Settings {
        cluster,
        node_id,
        advertise,
        roles,
        instance,
        limits,
    } = settings;
    let mut body = Vec::with_capacity(192 + cluster.len() + node_id.len() + advertise.len());
    let version = VERSION.to_le_bytes();
    put(&mut body, tag::VERSIONS, &[&version, &version]);
    put(&mut body, tag::CLUSTER, &[cluster.as_bytes()]);
    put(&mut body, tag::NODE_ID, &[node_id.as_bytes()]);
    put(&mut body, tag::ADVERTISE, &[advertise.as_bytes()]);
    put_limits(&mut body, limits);
    let capabilities = (STREAM_LEAVE | marks).to_le_bytes();
    put(&mut body, tag::CAPABILITIES, &[&capabilities]);
    put_roles(&mut body, roles);
    if *instance != 0 {
        put(&mut body, tag::INSTANCE, &[&instance.to_le_bytes()]);
    }
    body
}

#[rustfmt::skip]
fn put_limits(body: &mut Vec<u8>, limits: &Limits) {
    let four = u32::to_le_bytes;
    let eight = u64::to_le_bytes;
    put(body, tag::MESSAGE, &[&four(limits.message_bytes_max)]);
    put(body, tag::REQUESTS, &[&four(limits.request_window_count)]);
    put(body, tag::SUBJECTS, &[&four(limits.subjects_advertised()), &four(limits.subject_window_count)]);
    put(body, tag::STREAMS, &[&four(limits.streams_max), &four(limits.stream_window_count)]);
    put(body, tag::CONNECTION, &[&eight(limits.connection_bytes_max)]);
    put(body, tag::METADATA, &[&four(limits.metadata_bytes_max)]);
    put(body, tag::LIVENESS, &[&four(limits.liveness_timeout_ms)]);
}

fn put_roles(body: &mut Vec<u8>, roles: &[String]) {
    let mut value = Vec::new();
    for role in roles {
        value.push(role.len() as u8);
        value.extend_from_slice(role.as_bytes());
    }
    if !roles.is_empty() {
        put(body, tag::ROLES, &[&value]);
    }
}

fn put(body: &mut Vec<u8>, tag: u16, values: &[&[u8]]) {
    let length: usize = values.iter().map(|value| value.len()).sum();
    body.extend_from_slice(&tag.to_le_bytes());
    body.extend_from_slice(&(length as u16).to_le_bytes());
    values
        .iter()
        .for_each(|value| body.extend_from_slice(value));
}
