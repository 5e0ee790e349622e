//! One-way messages of a turn: to a subscription, to a handler, or counted.

use std::sync::atomic::Ordering;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use ztransport_engine::Batch;
use ztransport_proto::event::Payload;

use crate::dispatch::turn::Turn;
use crate::handlers::early::Early;
use crate::handlers::message::Envelope;
use crate::peer::handle::Link;
use crate::routing::routes::Route;

#[inline]
fn credit_bytes(envelope: &Envelope, payload: &[u8]) -> u64 {
    (payload.len() + envelope.metadata.as_ref().map_or(0, |block| block.len())) as u64
}

impl<'py> Turn<'_, 'py> {
    /// A one-way message: to the subscriber, else to the handler, else it is counted.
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
        let Some(link) = &self.link else {
            return Ok(());
        };
        if let Some(inbox) = &route.inbox {
            if !self.run.continues(inbox, number) {
                self.end_run()?;
                self.run.begin(inbox.bind(self.py), number)?;
            }
            let link = self.link.as_ref();
            return self
                .run
                .push(self.py, self.from, link, envelope.metadata, payload);
        }
        let link = link.clone_ref(self.py);
        self.end_run()?;
        let Some(handler) = &route.handler else {
            return self.keep_or_count(link, route, envelope, payload);
        };
        let payload = PyBytes::new(self.py, payload).unbind();
        let message = self.message(&link, route, envelope, payload)?;
        if self.call(route, handler, &message)? && !message.get().is_passed_on() {
            self.consume(number, bytes)?;
        }
        Ok(())
    }

    /// Nobody takes a message now. It is kept if its node waits for its first handlers.
    #[cold]
    fn keep_or_count(
        &mut self,
        link: Py<Link>,
        route: &Route,
        envelope: Envelope,
        payload: &[u8],
    ) -> PyResult<()> {
        let engine = self.engine.get();
        let notify = engine.with_node(self.py, link.get().node, |node| {
            Some(node.on_early_message.as_ref()?.clone_ref(self.py))
        })?;
        let Some(notify) = notify.flatten() else {
            self.count_unroutable(route)?;
            return self.consume(envelope.number, credit_bytes(&envelope, payload));
        };
        let early = Early {
            link,
            subject: route.subject.clone_ref(self.py),
            envelope,
            payload: payload.into(),
        };
        engine.with(self.py, |core| core.keep_early(early))?;
        notify.call0(self.py).map(drop)
    }

    /// Offers messages that were kept to the handlers of now. Their connections may be gone.
    pub(crate) fn deliver_early(&mut self, messages: Vec<Early>) -> PyResult<()> {
        for early in messages {
            let name = early.subject.bind(self.py).to_str()?;
            let route = self
                .engine
                .get()
                .with_node(self.py, early.link.get().node, |node| {
                    node.routes.resolve(name, early.subject.clone_ref(self.py))
                })?;
            let Some(route) = route else { continue };
            (self.from, self.link) = (early.envelope.from, Some(early.link));
            self.deliver(&route, early.envelope, &early.payload)?;
            self.end_run()?;
            self.release_consumed()?;
        }
        Ok(())
    }

    /// Zeebe's protocol does not tell a one-way message from a request: where only a subscription
    /// waits it is one.
    pub(crate) fn take_as_send(&self, id: u64) -> PyResult<bool> {
        self.engine
            .get()
            .with(self.py, |core| core.engine.take_as_send(self.from, id))
    }

    /// Counts a message that nobody takes. The first of a peer's on its subject is logged.
    fn count_unroutable(&self, route: &Route) -> PyResult<()> {
        if let Some(link) = &self.link {
            self.engine
                .get()
                .with_node(self.py, link.get().node, |node| {
                    node.counters.unroutable += 1;
                })?;
        }
        if route.is_untaken.swap(true, Ordering::Relaxed) {
            return Ok(());
        }
        let sender = self.link.as_ref().and_then(|link| link.get().place());
        let host = self.engine.get().host();
        host.log(self.py, "untaken", (&route.subject, sender))
    }

    /// Notes that a one-way message was consumed.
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

    /// Hands a run of messages to its subscription.
    pub(crate) fn end_run(&mut self) -> PyResult<()> {
        if self.run.is_empty() {
            return Ok(());
        }
        self.run.deliver(self.engine, self.from)
    }
}
