//! The operations that a simulated application performs on its peers.

use std::time::Duration;

use ztransport_engine::{DialOptions, Failure, Forward, NodeKey, PeerKey, Protocol, Refusal};
use ztransport_proto::event::Body;
use ztransport_proto::fault::{FaultCode, Retry};
use ztransport_proto::time::Time;

use super::driver::{Asked, Driver, Link, Place};

impl Driver {
    pub(super) fn connect(
        &mut self,
        node: NodeKey,
        address: &str,
        protocol: Protocol,
    ) -> Result<Link, Failure> {
        let options = DialOptions {
            is_pooled: true,
            protocol,
            ..DialOptions::POOLED
        };
        let peer = self.engine.connect(node, address, &options)?;
        Ok(self.link_of(peer).unwrap_or_else(|| self.hold(peer)))
    }

    pub(super) fn is_up(&self, link: Link) -> bool {
        self.links[link].is_up && !self.links[link].is_gone
    }

    pub(super) fn request(
        &mut self,
        link: Link,
        subject: &str,
        payload: &[u8],
        timeout: Option<u64>,
    ) -> Result<u64, Refusal> {
        self.token += 1;
        let (token, peer) = (self.token, self.links[link].peer);
        let (body, timeout) = (Body::Borrowed(payload), timeout.map(Duration::from_nanos));
        let call = self
            .engine
            .request(peer, subject, body, timeout, &[], token)?;
        self.calls.insert(token, call);
        Ok(token)
    }

    /// Nobody waits for a call any more.
    pub(super) fn withdraw(&mut self, token: u64) -> bool {
        let Some(call) = self.calls.remove(&token) else {
            return false;
        };
        if self.engine.cancel(call) {
            self.withdrawn.insert(token);
        }
        true
    }

    pub(super) fn send(
        &mut self,
        link: Link,
        subject: &str,
        payload: &[u8],
    ) -> Result<(), Refusal> {
        let peer = self.links[link].peer;
        self.engine
            .send(peer, subject, Body::Borrowed(payload), &[])
    }

    pub(super) fn consume(&mut self, place: Place) {
        self.engine
            .release(place.connection, place.number, 1, place.bytes);
    }

    /// The handler of a request has ended.
    fn forget(&mut self, asked: Asked) {
        self.holdings.drop_all(asked);
        let place = (asked.connection, asked.id);
        if self.running.get(&place) == Some(&asked) {
            self.running.remove(&place);
        }
    }

    /// Answers a request, unless its caller is gone.
    pub(super) fn reply(&mut self, asked: Asked, payload: &[u8]) {
        self.forget(asked);
        let _ = self
            .engine
            .reply(asked.connection, asked.id, Body::Borrowed(payload));
    }

    /// The same with a fault.
    pub(super) fn fault(&mut self, asked: Asked, code: FaultCode, retry: Retry) {
        self.forget(asked);
        let _ = self
            .engine
            .fault(asked.connection, asked.id, code, retry, "");
    }

    pub(super) fn forward(
        &mut self,
        asked: Asked,
        to: Link,
        subject: &str,
        payload: &[u8],
        deadline: Option<Time>,
    ) -> Result<(), Refusal> {
        let forward = Forward {
            from: asked.connection,
            to: self.links[to].peer,
            subject,
            body: Body::Borrowed(payload),
            metadata: &[],
        };
        self.engine.forward(forward, asked.id, deadline)?;
        self.forget(asked);
        Ok(())
    }

    /// Passes a one-way message on. The engine gives its sender the credit back.
    pub(super) fn forward_send(
        &mut self,
        place: Place,
        to: Link,
        subject: &str,
        payload: &[u8],
    ) -> Result<(), Refusal> {
        let forward = Forward {
            from: place.connection,
            to: self.links[to].peer,
            subject,
            body: Body::Borrowed(payload),
            metadata: &[],
        };
        self.engine.forward_send(forward, place.number)
    }

    /// Closes a peer in order.
    pub(super) fn close(&mut self, link: Link) {
        self.engine.close_peer(self.links[link].peer);
    }

    pub(super) fn open_stream(
        &mut self,
        link: Link,
        subject: &str,
        payload: &[u8],
    ) -> Result<Asked, Refusal> {
        let peer = self.links[link].peer;
        let body = Body::Borrowed(payload);
        let (connection, id) = self.engine.open_stream(peer, subject, body, &[])?;
        let stream = self.name(connection, id);
        self.streams.insert((connection, id), stream);
        Ok(stream)
    }

    pub(super) fn stream_send(&mut self, key: Asked, payload: &[u8]) -> Result<(), Refusal> {
        self.engine
            .stream_send(key.connection, key.id, Body::Borrowed(payload))
    }

    /// Says that this side sends no more, unless the stream is gone.
    pub(super) fn finish_stream(&mut self, key: Asked) {
        let _ = self.engine.stream_finish(key.connection, key.id);
    }

    pub(super) fn reset_stream(&mut self, key: Asked, code: FaultCode) {
        self.holdings.drop_all(key);
        self.engine
            .stream_reset(key.connection, key.id, code, Retry::Unknown, "");
    }

    pub(super) fn release_stream(&mut self, key: Asked, count: u32, bytes: u64) {
        self.holdings.consume(key, bytes);
        self.engine
            .release_stream(key.connection, key.id, count, bytes);
    }

    pub(super) fn await_stream(&mut self, key: Asked) {
        self.engine.await_stream(key.connection, key.id);
    }

    /// All peers that are not gone.
    pub(super) fn peers(&self) -> impl Iterator<Item = PeerKey> {
        let held = self.links.iter().filter(|held| !held.is_gone);
        held.map(|held| held.peer)
    }
}
