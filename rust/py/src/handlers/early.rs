//! One-way messages that arrive before their node has its handlers.

use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::handlers::message::Envelope;
use crate::peer::handle::Link;
use crate::runtime::core::Core;

/// A message that came before its node had a handler. It holds its sender's credit.
pub(crate) struct Early {
    pub(crate) link: Py<Link>,
    pub(crate) subject: Py<PyString>,
    pub(crate) envelope: Envelope,
    pub(crate) payload: Box<[u8]>,
}

#[derive(Default)]
struct Queue {
    messages: Vec<Early>,
    /// Whether the next turn offers them again.
    is_due: bool,
}

impl Core {
    pub(crate) fn keep_early(&mut self, message: Early) {
        if let Some(queue) = self.early.get_or_default::<Queue>() {
            queue.messages.push(message);
        }
    }

    /// Handlers have changed: the next turn offers the messages to them.
    pub(crate) fn offer_early(&mut self) {
        if let Some(queue) = self.early.get_mut::<Queue>() {
            queue.is_due = true;
            self.engine.wake();
        }
    }

    pub(crate) fn is_early_due(&mut self) -> bool {
        (self.early.get_mut::<Queue>()).is_some_and(|queue| queue.is_due)
    }

    /// The messages that this turn offers.
    pub(crate) fn take_early(&mut self) -> Option<Vec<Early>> {
        self.is_early_due()
            .then(|| self.early.take::<Queue>())?
            .map(|queue| queue.messages)
    }
}
