//! Features specific to requests to gRPC servers: transparent retries, and response metadata.
//!
//! A request for which [`Retries`] allows a retry is queued again. It then waits like any other
//! queued request, and fails as retry-safe if the peer gets no new connection.

use ztransport_grpc::Retries;
use ztransport_proto::event::Event;
use ztransport_proto::external::CallOption;
use ztransport_proto::fault::{FaultCode, Retry};

use super::{Caller, Calls, Location, Unsent};
use crate::connections::Connections;
use crate::keys::{CallKey, ConnectionKey};
use crate::os::Os;

pub(super) struct GrpcCall {
    /// A copy of the request, in case it must be sent again.
    unsent: Unsent,
    retries: Retries,
    /// The inbound request (connection and id) to which the response's metadata is relayed, instead
    /// of being delivered to the application.
    relay: Option<(ConnectionKey, u64)>,
    has_relayed_headers: bool,
}

impl GrpcCall {
    pub(super) fn new(unsent: Unsent) -> Box<GrpcCall> {
        Box::new(GrpcCall {
            unsent,
            retries: Retries::default(),
            relay: None,
            has_relayed_headers: false,
        })
    }
}

impl Calls {
    /// Arranges for the response metadata of call `key` to be relayed to the inbound request `to`.
    pub(crate) fn relay_metadata(&mut self, key: CallKey, to: (ConnectionKey, u64)) {
        let call = self.calls.get_mut(key.slot as usize);
        let call = call.filter(|call| call.serial == key.serial);
        if let Some(grpc) = call.and_then(|call| call.grpc.as_mut()) {
            grpc.relay = Some(to);
        }
    }

    /// If `event` carries response metadata for a forwarded call, relays it to the gRPC client that
    /// made the call. Returns `true` if the event must be delivered to the application instead.
    pub(super) fn take_metadata<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        event: &mut Event,
    ) -> bool {
        let (token, headers, trailers, is_early) = match event {
            Event::ReplyHeaders { token, metadata } => (token, &*metadata, &None, true),
            Event::ReplyMetadata {
                token,
                headers,
                trailers,
            } => (token, &*headers, &*trailers, false),
            _ => return true,
        };
        let key = CallKey::of_token(*token);
        let call = self.calls.get_mut(key.slot as usize);
        let call = call.filter(|call| call.serial == key.serial);
        let Some((caller, Some(grpc))) = call.map(|call| (call.caller, &mut call.grpc)) else {
            return false;
        };
        let (to, id) = match (caller, grpc.relay) {
            (Caller::Peer(to, id), _) | (_, Some((to, id))) => (to, id),
            (Caller::Local(own), None) => {
                *token = own;
                return !is_early;
            }
        };
        let (block, flush) = (headers.as_deref().unwrap_or_default(), is_early);
        let is_first = !std::mem::replace(&mut grpc.has_relayed_headers, true);
        let headers = is_first.then_some(CallOption::Headers { block, flush });
        let trailers = trailers.as_deref().map(CallOption::Trailers);
        for option in headers.into_iter().chain(trailers) {
            // The error is ignored: it only means that the caller is not a gRPC client, or has
            // stopped waiting.
            let _ = connections.command(to, |codec, _| codec.set_call_option(id, option));
        }
        false
    }

    /// Requeues a gRPC call that has failed with this fault if it may be retried, and returns whether
    /// it did.
    pub(super) fn retry_unprocessed<O: Os>(
        &mut self,
        connections: &mut Connections<O>,
        key: CallKey,
        code: FaultCode,
        retry: Retry,
    ) -> bool {
        let call = self.calls.get_mut(key.slot as usize);
        let Some(call) = call.filter(|call| call.serial == key.serial) else {
            return false;
        };
        let (Location::Sent(..), Some(kept)) = (&call.location, &mut call.grpc) else {
            return false;
        };
        if !kept.retries.allow(code, retry) {
            return false;
        }
        let (mut unsent, caller_id) = (kept.unsent.clone(), call.caller.id());
        let queue = self.waiting.entry(call.peer).or_default();
        queue.push(
            connections,
            call.peer,
            key,
            caller_id,
            call.deadline,
            &mut unsent,
        );
        call.location = Location::Waiting(Box::new(unsent));
        true
    }
}
