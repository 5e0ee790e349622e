//! Forwards one stream to another: its messages, its credit, and its permission to acknowledge
//! lazily.

use pyo3::exceptions::PyException;
use pyo3::prelude::*;

use crate::convert;
use crate::stream::RUN_MESSAGES_MAX;
use crate::stream::state::{Laziness, State, StreamCore};

impl StreamCore {
    /// Moves the buffered messages to `sink`, as far as it has credit. Returns whether that was
    /// all, or `None` if there were none.
    pub(crate) fn forward(&self, py: Python<'_>, sink: &StreamCore) -> PyResult<Option<bool>> {
        self.set_sink(py, sink)?;
        let first = |state: &mut State| {
            let run = state.chunks.iter().take(RUN_MESSAGES_MAX);
            let run: Vec<_> = run.map(|chunk| chunk.bind(py).clone()).collect();
            (!run.is_empty()).then_some(run)
        };
        let mut next = self.read(py, first)?;
        if next.is_none() {
            return Ok(None);
        }
        while let Some(run) = &next {
            let (bodies, mut count) = (run.iter().map(convert::body_of_bytes), 0);
            let has_room = sink.send_bodies(py, bodies, false, &mut count);
            next = self.state.with(|state| {
                (0..count).for_each(|_| drop(state.take(py, true)));
                first(state)
            });
            if !has_room? {
                break;
            }
        }
        self.advance_forwarded(py)?;
        Ok(Some(next.is_none()))
    }

    /// Like `advance`, but the sender's credit waits for that of the sink.
    fn advance_forwarded(&self, py: Python<'_>) -> PyResult<()> {
        self.engine().with(py, |core| {
            let forwarded = self
                .state
                .with(|state| Some((state.key?, state.forwarded_to?, state.ledger.progress()?)));
            if let Some((source, sink, progress)) = forwarded {
                core.advance_forwarded(source, sink, progress);
            }
        })
    }

    /// Records the stream to which this one is forwarded. The sender gets the credit that was
    /// withheld for a former sink, which may never return it.
    fn set_sink(&self, py: Python<'_>, sink: &StreamCore) -> PyResult<()> {
        let sink = sink.state.lock().key;
        let redirected = self.state.with(|state| {
            let former = std::mem::replace(&mut state.forwarded_to, sink);
            state.key.filter(|_| former.is_some() && former != sink)
        });
        redirected.map_or(Ok(()), |source| {
            (self.engine()).with(py, |core| core.engine.release_forwarded(source))
        })
    }

    /// Forwards new messages on behalf of a reader that sleeps in `Stream.forward`, which saves a
    /// task switch. If any are left, the reader is woken: it waits for credit, or tries again and
    /// gets the sink's error in its own task.
    pub(crate) fn forward_or_wake(&self, py: Python<'_>) -> PyResult<()> {
        match self
            .waiting_sink(py)?
            .map(|sink| self.forward(py, sink.get()))
        {
            Some(Ok(Some(true))) => self.report_forwarder_demand(py),
            Some(Err(error)) if !error.is_instance_of::<PyException>(py) => {
                self.wake_reader(py).and(Err(error))
            }
            _ => self.wake_reader(py),
        }
    }

    /// Like `report_demand`, for a reader in `Stream.forward`.
    pub(crate) fn report_forwarder_demand(&self, py: Python<'_>) -> PyResult<()> {
        let (connection, id) = self.key(py)?;
        self.engine()
            .with(py, |core| core.engine.await_stream(connection, id))
    }

    /// Returns the sink of a reader that sleeps in `Stream.forward`, and has not been cancelled.
    fn waiting_sink<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, StreamCore>>> {
        let found = self.state.with(|state| {
            let sink = state.sink.as_ref().zip(state.reader);
            sink.map(|(sink, token)| (sink.bind(py).clone(), token))
        });
        let engine = self.engine();
        // Creating the sink's error runs Python code, which an application thread's turn must not.
        match found.filter(|_| engine.backend().as_application_thread().is_none()) {
            Some((sink, token)) if engine.is_waiting(py, token)? => sink.upgrade_as(),
            _ => Ok(None),
        }
    }

    /// Changes the permission or its sink, and notifies the sink's reader.
    pub(crate) fn update_laziness(
        &self,
        py: Python<'_>,
        change: impl FnOnce(&mut Laziness),
    ) -> PyResult<()> {
        self.engine().with(py, |core| {
            let laziness = &mut self.state.lock().laziness;
            let former = laziness.sink;
            change(laziness);
            let (count_max, bytes_max) = laziness.sink.map_or((0, 0), |_| laziness.queue);
            if let Some((on, id)) = laziness.sink.or(former) {
                core.engine.permit_lazy(on, id, count_max, bytes_max);
            }
        })
    }
}
