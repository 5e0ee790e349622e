//! Buffers the one-way messages that arrive before a new node has registered its handlers.

use crate::handlers::message::Received;
use crate::runtime::core::Core;

#[derive(Default)]
struct Queue {
    messages: Vec<Received>,
    /// Whether the handlers have changed, so that the next loop iteration must try again to deliver
    /// the buffered messages.
    is_due: bool,
}

impl Core {
    pub(crate) fn keep_early(&mut self, message: Received) {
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

    /// Moves the buffered messages to the front of the backlog, if another attempt to deliver them
    /// is due.
    pub(crate) fn retry_early(&mut self) {
        let queue = self.is_early_due().then(|| self.early.take::<Queue>());
        for message in (queue.flatten().unwrap_or_default().messages.into_iter()).rev() {
            self.count_handler(message.peer_handle.get().node, true);
            self.workers().backlog.push_front(message);
        }
    }
}
