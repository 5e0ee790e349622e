//! Counts turns down to the next call of `ztransport._backends.gil.Sharer.check`.
//!
//! With one request in flight, the count is part of every round trip on both sides. In Python it
//! would cost 2 % of that round trip.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use pyo3::prelude::*;
use pyo3::types::PySet;

use crate::gc::{self, Traverse, Visit, Visited};

pub(crate) struct GilCheck {
    /// Without claims, no thread waits for the GIL.
    claims: Py<PySet>,
    /// Returns how many turns may skip the next call.
    check: Py<PyAny>,
    skips: AtomicU32,
}

impl Traverse for GilCheck {
    fn traverse(&self, visit: &Visit<'_>) -> Visited {
        gc::report(visit, &[&self.claims, &self.check])
    }
}

impl GilCheck {
    pub(crate) fn new(sharer: &Bound<'_, PyAny>) -> PyResult<GilCheck> {
        Ok(GilCheck {
            claims: sharer.getattr("claims")?.cast_into::<PySet>()?.unbind(),
            check: sharer.getattr("check")?.unbind(),
            skips: AtomicU32::new(0),
        })
    }

    #[inline]
    pub(crate) fn count_turn(&self, py: Python<'_>) -> PyResult<()> {
        if self.claims.bind(py).is_empty() {
            return Ok(());
        }
        let skips = match self.skips.load(Relaxed).checked_sub(1) {
            Some(skips) => skips,
            None => self.check.bind(py).call0()?.extract()?,
        };
        self.skips.store(skips, Relaxed);
        Ok(())
    }
}
