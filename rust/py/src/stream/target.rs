//! Copies a stream's messages straight into a buffer that its sleeping reader has lent. That saves
//! a `bytes` object and a second copy for each message, and most task switches.

use std::cell::Cell;

use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;

use crate::stream::state::{StreamCore, Target};

impl StreamCore {
    /// Lends `buffer` for the reader's next wait. If messages are buffered, there will be none.
    pub(crate) fn lend(&self, buffer: PyBuffer<u8>) {
        let target = Box::new(Target {
            buffer,
            filled: 0,
            reader: None,
        });
        let _unused = self.state.with(|state| match state.chunks.is_empty() {
            true => state.target.replace(target),
            false => Some(target),
        });
    }

    /// Reads `message` into the target on behalf of the reader. Returns `false` if the reader must
    /// take it itself, as it must the message that completes the target.
    pub(crate) fn fill_target(&self, py: Python<'_>, message: &[u8]) -> PyResult<bool> {
        if !self.is_lender_waiting(py)? {
            return Ok(false);
        }
        let copied = self.state.with(|state| {
            let target = state.target.as_mut()?;
            let rest = target.buffer.as_mut_slice(py)?.get(target.filled..)?;
            (message.len() < rest.len()).then(|| copy(message, rest))?;
            target.filled += message.len();
            state.ledger.take(message.len(), false);
            state.ledger.finish();
            Some(())
        });
        copied.map_or(Ok(false), |()| self.advance(py).map(|()| true))
    }

    /// Whether the wait for which the target was lent continues. A cancellation ends it at once,
    /// although the task reclaims the target only when it next runs. So does a buffered message,
    /// which later ones therefore cannot overtake.
    fn is_lender_waiting(&self, py: Python<'_>) -> PyResult<bool> {
        let (engine, reader) = (
            self.engine(),
            self.state.with(|state| state.target.as_ref()?.reader),
        );
        // Checking a future may run Python code, which an application thread's turn must not.
        match reader.filter(|_| engine.backend().as_application_thread().is_none()) {
            Some(token) => engine.is_waiting(py, token),
            None => Ok(false),
        }
    }
}

/// As a separate function, the loop compiles to `memcpy`, because its arguments cannot overlap.
#[inline(never)]
fn copy(from: &[u8], to: &[Cell<u8>]) {
    for (byte, cell) in from.iter().zip(to) {
        cell.set(*byte);
    }
}
