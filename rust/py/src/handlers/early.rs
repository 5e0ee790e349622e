//! Buffers the one-way messages that arrive before a new node has registered its handlers.

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::handlers::message::Envelope;
use crate::peer::handle::PeerHandle;
use crate::runtime::core::Core;

/// A one-way message that arrived before its handler was registered. Its sender's credit is not
/// returned until it is delivered or dropped.
pub(crate) struct Early {
    pub(crate) peer_handle: Py<PeerHandle>,
    pub(crate) subject: Py<PyString>,
    pub(crate) envelope: Envelope,
    pub(crate) payload: Box<[u8]>,
}

#[derive(Default)]
struct Queue {
    messages: Vec<Early>,
    /// Whether the handlers have changed, so that the next loop iteration must try again to deliver
    /// the buffered messages.
    is_due: bool,
}

impl Core {
    pub(crate) fn keep_early(&mut self, message: Early) {
        if let Some(queue) = self.early.get_or_default::<Queue>() {
            queue.messages.push(message);
        }
    }

    /// Schedules another attempt to deliver the buffered messages, because the handlers have
    /// changed.
    pub(crate) fn offer_early(&mut self) {
        if let Some(queue) = self.early.get_mut::<Queue>() {
            queue.is_due = true;
            self.engine.wake();
        }
    }

    pub(crate) fn is_early_due(&mut self) -> bool {
        (self.early.get_mut::<Queue>()).is_some_and(|queue| queue.is_due)
    }

    /// Takes the buffered messages, if another attempt to deliver them is due.
    pub(crate) fn take_early(&mut self) -> Option<Vec<Early>> {
        self.is_early_due()
            .then(|| self.early.take::<Queue>())?
            .map(|queue| queue.messages)
    }
}
