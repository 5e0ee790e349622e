//! Delivers one-way messages to subscriptions and handlers, and returns their credit.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::Batch;
use ztransport_proto::event::Payload;

use crate::dispatch::turn::Turn;
use crate::handlers::early::Early;
use crate::handlers::message::Envelope;
use crate::peer::handle::PeerHandle;
use crate::routing::routes::Route;

#[inline]
fn credit_bytes(envelope: &Envelope, payload: &[u8]) -> u64 {
    (payload.len() + envelope.metadata.as_ref().map_or(0, |block| block.len())) as u64
}

impl<'py> Turn<'_, 'py> {
    /// Delivers a one-way message to its subject's subscription, or else to its handler. If the
    /// subject has neither, the message is counted as `unroutable`.
    pub(crate) fn send(
        &mut self,
        batch: &Batch,
        envelope: Envelope,
        payload: &Payload,
    ) -> PyResult<()> {
        match self.route(envelope.number)? {
            Some(route) => self.deliver(&route, envelope, batch.bytes(payload)),
            None => Ok(()),
        }
    }

    #[inline]
    fn deliver(&mut self, route: &Route, envelope: Envelope, payload: &[u8]) -> PyResult<()> {
        let (number, bytes) = (envelope.number, credit_bytes(&envelope, payload));
        let Some(peer_handle) = &self.peer_handle else {
            return Ok(());
        };
        if let Some(inbox) = &route.inbox {
            if !self.run.continues(inbox, number) {
                self.end_run()?;
                self.run.begin(inbox.bind(self.py), number)?;
            }
            let peer_handle = self.peer_handle.as_ref();
            return self
                .run
                .push(self.py, self.from, peer_handle, envelope.metadata, payload);
        }
        let peer_handle = peer_handle.clone_ref(self.py);
        self.end_run()?;
        let Some(handler) = &route.handler else {
            return self.keep_or_count(peer_handle, route, envelope, payload);
        };
        let payload = PyBytes::new(self.py, payload).unbind();
        let message = self.message(&peer_handle, route, envelope, payload)?;
        if self.call(route, handler, &message)? && message.get().take_credit() {
            self.consume(number, bytes)?;
        }
        Ok(())
    }

    /// Handles a one-way message without a receiver: buffers it if the node is still registering
    /// its first handlers, and otherwise drops and counts it.
    #[cold]
    fn keep_or_count(
        &mut self,
        peer_handle: Py<PeerHandle>,
        route: &Route,
        envelope: Envelope,
        payload: &[u8],
    ) -> PyResult<()> {
        let engine = self.engine.get();
        let notify = engine.with_node(self.py, peer_handle.get().node, |node| {
            Some(node.on_early_message.as_ref()?.clone_ref(self.py))
        })?;
        let Some(notify) = notify.flatten() else {
            self.count_unroutable(route)?;
            return self.consume(envelope.number, credit_bytes(&envelope, payload));
        };
        let early = Early {
            peer_handle,
            subject: route.subject.clone_ref(self.py),
            envelope,
            payload: payload.into(),
        };
        engine.with(self.py, |core| core.keep_early(early))?;
        notify.call0(self.py).map(drop)
    }

    /// Retries delivering the one-way messages that arrived before their handlers were registered.
    /// Their connections may have closed meanwhile.
    pub(crate) fn deliver_early(&mut self, messages: Vec<Early>) -> PyResult<()> {
        for early in messages {
            let name = early.subject.bind(self.py).to_str()?;
            let route =
                self.engine
                    .get()
                    .with_node(self.py, early.peer_handle.get().node, |node| {
                        node.routes.resolve(name, early.subject.clone_ref(self.py))
                    })?;
            let Some(route) = route else { continue };
            (self.from, self.peer_handle) = (early.envelope.from, Some(early.peer_handle));
            self.deliver(&route, early.envelope, &early.payload)?;
            self.end_run()?;
            self.release_consumed()?;
        }
        Ok(())
    }

    /// Asks the engine to treat request `id` as a one-way message, and returns whether it does.
    /// Zeebe's protocol does not distinguish the two, so a subject with only a subscription needs
    /// this.
    pub(crate) fn treat_as_one_way(&self, id: u64) -> PyResult<bool> {
        self.engine
            .get()
            .with(self.py, |core| core.engine.treat_as_one_way(self.from, id))
    }

    /// Counts a one-way message without a receiver, and logs the first for each connection and
    /// subject.
    fn count_unroutable(&self, route: &Route) -> PyResult<()> {
        if let Some(peer_handle) = &self.peer_handle {
            self.engine
                .get()
                .with_node(self.py, peer_handle.get().node, |node| {
                    node.counters.unroutable += 1;
                })?;
        }
        if route.is_unroutable_logged.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let sender = self
            .peer_handle
            .as_ref()
            .and_then(|peer_handle| peer_handle.get().describe());
        let backend = self.engine.get().backend();
        backend.log(self.py, "untaken", (&route.subject, sender))
    }

    /// Records that a one-way message was consumed. Credit for consecutive messages of one subject
    /// is returned in one step.
    pub(crate) fn consume(&mut self, subject: u16, bytes: u64) -> PyResult<()> {
        match &mut self.consumed {
            Some((number, count, sum)) if *number == subject => {
                *count += 1;
                *sum += bytes;
            }
            _ => {
                self.release_consumed()?;
                self.consumed = Some((subject, 1, bytes));
            }
        }
        Ok(())
    }

    pub(crate) fn release_consumed(&mut self) -> PyResult<()> {
        if let Some((subject, count, bytes)) = self.consumed.take() {
            self.engine.get().with(self.py, |core| {
                core.engine.release(self.from, subject, count, bytes);
            })?;
        }
        Ok(())
    }

    /// Moves the consecutive messages collected for one subscription (`self.run`) into that
    /// subscription's buffer.
    pub(crate) fn end_run(&mut self) -> PyResult<()> {
        if self.run.is_empty() {
            return Ok(());
        }
        self.run.deliver(self.engine, self.from)
    }
}
