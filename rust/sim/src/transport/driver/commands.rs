//! The operations that a simulated application performs on its peers.

use std::time::Duration;

use ztransport_engine::{DialOptions, Failure, Forward, NodeKey, PeerKey, Protocol, Refusal};
use ztransport_proto::event::Body;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use super::{Driver, MessageCredit, PeerHandle, RequestKey};

impl Driver {
    pub(crate) fn connect(
        &mut self,
        node: NodeKey,
        address: &str,
        protocol: Protocol,
    ) -> Result<PeerHandle, Failure> {
        let options = DialOptions {
            is_pooled: true,
            protocol,
            ..DialOptions::POOLED
        };
        let peer = self.engine.connect(node, address, &options)?;
        Ok(self
            .handle_of(peer)
            .unwrap_or_else(|| self.register_peer(peer)))
    }

    pub(crate) fn is_up(&self, handle: PeerHandle) -> bool {
        self.peers[handle].is_up && !self.peers[handle].is_gone
    }

    pub(crate) fn request(
        &mut self,
        handle: PeerHandle,
        subject: &str,
        payload: &[u8],
        timeout: Option<u64>,
    ) -> Result<u64, Refusal> {
        self.token += 1;
        let (token, peer) = (self.token, self.peers[handle].peer);
        let (body, timeout) = (Body::Borrowed(payload), timeout.map(Duration::from_nanos));
        let call = self
            .engine
            .request(peer, subject, body, timeout, &[], token)?;
        self.calls.insert(token, call);
        Ok(token)
    }

    /// Cancels a call. Returns false if it had already ended.
    pub(crate) fn withdraw(&mut self, token: u64) -> bool {
        let Some(call) = self.calls.remove(&token) else {
            return false;
        };
        if self.engine.cancel(call) {
            self.withdrawn.insert(token);
        }
        true
    }

    pub(crate) fn send(
        &mut self,
        handle: PeerHandle,
        subject: &str,
        payload: &[u8],
    ) -> Result<(), Refusal> {
        let peer = self.peers[handle].peer;
        self.engine
            .send(peer, subject, Body::Borrowed(payload), &[])
    }

    pub(crate) fn consume(&mut self, credit: MessageCredit) {
        self.engine
            .release(credit.connection, credit.number, 1, credit.bytes);
    }

    /// Releases the state of an incoming request that was replied to or forwarded.
    fn finish_request(&mut self, request: RequestKey) {
        self.held.drop_all(request);
        let key = (request.connection, request.id);
        if self.running.get(&key) == Some(&request) {
            self.running.remove(&key);
        }
    }

    /// Replies to a request. A refusal is ignored, since it means that the caller is gone.
    pub(crate) fn reply(&mut self, request: RequestKey, payload: &[u8]) {
        self.finish_request(request);
        let _ = self
            .engine
            .reply(request.connection, request.id, Body::Borrowed(payload));
    }

    /// Fails a request. A refusal is ignored, since it means that the caller is gone.
    pub(crate) fn fault(&mut self, request: RequestKey, code: FaultCode, retry: Retry) {
        self.finish_request(request);
        let _ = self
            .engine
            .fault(request.connection, request.id, code, retry, "");
    }

    pub(crate) fn forward(
        &mut self,
        request: RequestKey,
        to: PeerHandle,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) -> Result<(), Refusal> {
        let forward = Forward {
            from: request.connection,
            to: self.peers[to].peer,
            subject,
            body: Body::Borrowed(payload),
            metadata: &[],
        };
        self.engine.forward(forward, request.id, deadline)?;
        self.finish_request(request);
        Ok(())
    }

    /// Forwards a one-way message to another peer. The engine takes over returning the message's
    /// flow-control credit to the original sender.
    pub(crate) fn forward_send(
        &mut self,
        credit: MessageCredit,
        to: PeerHandle,
        subject: &str,
        payload: &[u8],
    ) -> Result<(), Refusal> {
        let forward = Forward {
            from: credit.connection,
            to: self.peers[to].peer,
            subject,
            body: Body::Borrowed(payload),
            metadata: &[],
        };
        self.engine.forward_send(forward, credit.number)
    }

    /// Closes a peer gracefully.
    pub(crate) fn close(&mut self, handle: PeerHandle) {
        self.engine.close_peer(self.peers[handle].peer);
    }

    pub(crate) fn open_stream(
        &mut self,
        handle: PeerHandle,
        subject: &str,
        payload: &[u8],
    ) -> Result<RequestKey, Refusal> {
        let peer = self.peers[handle].peer;
        let body = Body::Borrowed(payload);
        let (connection, id) = self.engine.open_stream(peer, subject, body, &[])?;
        let stream = self.new_key(connection, id);
        self.streams.insert((connection, id), stream);
        Ok(stream)
    }

    pub(crate) fn stream_send(&mut self, key: RequestKey, payload: &[u8]) -> Result<(), Refusal> {
        self.engine
            .stream_send(key.connection, key.id, Body::Borrowed(payload))
    }

    /// Ends the sending half of a stream, if the stream still exists.
    pub(crate) fn finish_stream(&mut self, key: RequestKey) {
        let _ = self.engine.stream_finish(key.connection, key.id);
    }

    pub(crate) fn reset_stream(&mut self, key: RequestKey, code: FaultCode) {
        self.held.drop_all(key);
        self.engine
            .stream_reset(key.connection, key.id, code, Retry::Unknown, "");
    }

    pub(crate) fn release_stream(&mut self, key: RequestKey, count: u32, bytes: u64) {
        self.held.consume(key, bytes);
        self.engine
            .release_stream(key.connection, key.id, count, bytes);
    }

    pub(crate) fn await_stream(&mut self, key: RequestKey) {
        self.engine.await_stream(key.connection, key.id);
    }

    /// Iterates over the peers that have not been closed permanently.
    pub(crate) fn peers(&self) -> impl Iterator<Item = PeerKey> {
        let open = self.peers.iter().filter(|state| !state.is_gone);
        open.map(|state| state.peer)
    }
}
