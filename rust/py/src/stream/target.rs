//! Copies a stream's messages straight into a buffer that its sleeping reader has lent. That saves
//! a `bytes` object and a second copy for each message, and most task switches.

use pyo3::buffer::PyBuffer;
use pyo3::prelude::*;
use pyo3::types::PyMemoryView;

use crate::convert::slice;
use crate::stream::state::{StreamCore, Target};

impl StreamCore {
    /// Lends `buffer` for the reader's next wait. If messages are buffered, there will be none.
    pub(crate) fn lend(&self, buffer: Py<PyMemoryView>) {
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
        let lent = self.state.with(|state| {
            let target = state.target.as_ref()?;
            Some((target.buffer.bind(py).clone(), target.filled))
        });
        let Some((buffer, start)) = lent else {
            return Ok(false);
        };
        let end = start + message.len();
        if end >= buffer.len()? {
            return Ok(false);
        }
        // PyO3 copies safely only into a whole buffer. Slicing may run the garbage collector, so it
        // happens outside the lock, and the target may be gone afterwards.
        let window = PyBuffer::get(&buffer.get_item(slice(py, start, end)?)?)?;
        let copied = self.state.with(|state| {
            let target = (state.target.as_mut()).filter(|target| target.buffer.is(&buffer))?;
            window.copy_from_slice(py, message).ok()?;
            target.filled = end;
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
