//! Delivers one-way messages to subscriptions and handlers, and returns their credit.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::NodeKey;

use crate::dispatch::turn::Turn;
use crate::handlers::message::Envelope;
use crate::routing::routes::Route;

impl<'py> Turn<'_, 'py> {
    /// Delivers a one-way message, or puts it into the backlog.
    pub(crate) fn send(&mut self, envelope: Envelope, payload: &[u8]) -> PyResult<()> {
        match self.route(envelope.number)? {
            Some(route) if self.is_behind => self.delay(&route, envelope, payload),
            Some(route) => self.deliver(&route, envelope, payload),
            None => Ok(()),
        }
    }

    /// Delivers a one-way message to its subject's subscription, or else to its handler. If the
    /// subject has neither, the message is counted as `unroutable`.
    #[inline]
    pub(crate) fn deliver(
        &mut self,
        route: &Arc<Route>,
        envelope: Envelope,
        payload: &[u8],
    ) -> PyResult<()> {
        let (number, bytes) = (envelope.number, envelope.credit_bytes(payload));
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
            return self.keep_or_count(peer_handle.get().node, route, envelope, payload);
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
        node: NodeKey,
        route: &Arc<Route>,
        envelope: Envelope,
        payload: &[u8],
    ) -> PyResult<()> {
        let engine = self.engine.get();
        let notify = engine.with_node(self.py, node, |node| {
            Some(node.on_early_message.as_ref()?.clone_ref(self.py))
        })?;
        let Some(notify) = notify.flatten() else {
            self.count_unroutable(route)?;
            return self.consume(envelope.number, envelope.credit_bytes(payload));
        };
        if let Some(early) = self.received(route, envelope, payload) {
            engine.with(self.py, |core| core.keep_early(early))?;
        }
        notify.call0(self.py).map(drop)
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
    #[inline]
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

    fn release_consumed(&mut self) -> PyResult<()> {
        if let Some((subject, count, bytes)) = self.consumed.take() {
            self.engine.get().with(self.py, |core| {
                core.engine.release(self.from, subject, count, bytes);
            })?;
        }
        Ok(())
    }

    /// Completes the delivery of one connection's consecutive messages.
    pub(crate) fn end_batch(&mut self) -> PyResult<()> {
        self.end_run().and_then(|()| self.release_consumed())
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
