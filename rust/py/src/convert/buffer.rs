//! Payloads in Python buffers other than `bytes`. They are copied, because their owner may mutate
//! them.

use std::cell::OnceCell;

use bytes::Bytes;
use pyo3::buffer::PyBuffer;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::types::PyByteArray;
use ztransport_proto::event::DeferredBytes;

use crate::unlocked::unlocked;

/// A Python buffer that is copied lazily, when its bytes are first read.
///
/// Releasing a buffer can run Python code, so this must be dropped outside the engine's lock.
pub(crate) struct Buffer<'py> {
    py: Python<'py>,
    view: PyBuffer<u8>,
    copy: OnceCell<Bytes>,
}

impl<'py> Buffer<'py> {
    /// Acquires the buffer of `object`. If that is a metadata value, `key` names it in error
    /// messages.
    ///
    /// # Errors
    /// `TypeError` if the object is not a buffer of plain data, `BufferError` if it is not
    /// contiguous.
    #[cold]
    pub(crate) fn of(object: &Bound<'py, PyAny>, key: Option<&str>) -> PyResult<Buffer<'py>> {
        let acquire = || PyBuffer::get(object).or_else(|_| PyBuffer::get(&as_bytes(object, key)?));
        let view = match object.is_exact_instance_of::<PyByteArray>() {
            true => acquire()?,
            false => unlocked(object.py(), acquire)?,
        };
        Ok(Buffer {
            py: object.py(),
            view,
            copy: OnceCell::new(),
        })
    }
}

/// Returns a view of unsigned bytes for a buffer with another item type, such as an array of
/// floats.
fn as_bytes<'py>(object: &Bound<'py, PyAny>, key: Option<&str>) -> PyResult<Bound<'py, PyAny>> {
    let py = object.py();
    let what = key.map_or_else(
        || "messages must be".to_owned(),
        |key| format!("metadata[{key:?}] must be"),
    );
    py.import(intern!(py, "ztransport._base.buffers"))?
        .call_method1(intern!(py, "byte_buffer"), (object, what))
}

impl DeferredBytes for Buffer<'_> {
    fn size(&self) -> usize {
        self.view.len_bytes()
    }

    fn bytes(&self) -> &Bytes {
        self.copy.get_or_init(|| {
            let copy = self.view.to_vec(self.py);
            Bytes::from(copy.expect("a buffer that is held can be copied into its own length"))
        })
    }
}
