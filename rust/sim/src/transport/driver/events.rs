//! The events that the driver delivers to a simulated application, and the handles in them.

use std::cmp::Ordering;

use ztransport_engine::{ConnectionKey, NodeKey};
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

/// The application's handle to a peer: an index into the driver's table of peers.
pub(crate) type PeerHandle = usize;

/// Identifies an incoming request or a stream. Keys are compared by a serial number that is never
/// reused, unlike the ids on the wire.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestKey {
    pub(super) serial: u64,
    pub(crate) connection: ConnectionKey,
    pub(crate) id: u64,
}

impl PartialEq for RequestKey {
    fn eq(&self, other: &RequestKey) -> bool {
        self.serial == other.serial
    }
}

impl Eq for RequestKey {}

impl PartialOrd for RequestKey {
    fn partial_cmp(&self, other: &RequestKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for RequestKey {
    fn cmp(&self, other: &RequestKey) -> Ordering {
        self.serial.cmp(&other.serial)
    }
}

/// An event for the application.
#[derive(Debug)]
pub(crate) enum AppEvent {
    /// A peer was accepted, or a dialled peer has connected.
    Up(PeerHandle),
    /// A peer was closed permanently, and will not be redialled.
    Gone(PeerHandle),
    /// A send that this peer refused for lack of flow-control credit or of a connection may now be
    /// tried again.
    Credit(PeerHandle),
    /// An incoming request, to be passed to a handler.
    Request {
        request: RequestKey,
        handle: PeerHandle,
        subject: String,
        payload: Vec<u8>,
        deadline: Option<Time>,
    },
    /// The caller of a request has cancelled it or disconnected.
    Cancelled(RequestKey),
    /// An incoming one-way message. It uses up its sender's flow-control credit until the
    /// application calls `Driver::consume`.
    Message {
        subject: String,
        payload: Vec<u8>,
        credit: MessageCredit,
    },
    /// One of the process's connections has closed.
    Closed,
    /// A peer was rejected because its certificate did not match the node id or role that it
    /// claimed.
    Refused,
    /// The engine reports that forwarded one-way messages were lost.
    Undelivered,
    /// An event on an open stream.
    Stream(RequestKey, StreamEvent),
    /// The outgoing call with this token has ended.
    Ended(u64, Result<Vec<u8>, (FaultCode, Retry)>),
    /// A node that is shutting down gracefully has no more work in flight.
    Drained(NodeKey),
}

/// An event on one stream, for the application code that reads and writes it.
#[derive(Debug)]
pub(crate) enum StreamEvent {
    Opened(Vec<u8>),
    Data(Vec<u8>),
    End,
    Credit,
    /// The peer's acknowledgement: the total number of this side's messages that it has consumed.
    Acknowledged(u64),
    Reset(FaultCode),
    Closed,
}

/// What is needed to return the flow-control credit of a received one-way message: its connection,
/// subject number and size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MessageCredit {
    pub(crate) connection: ConnectionKey,
    pub(crate) number: u16,
    pub(crate) bytes: u64,
}
