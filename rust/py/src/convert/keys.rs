//! A cache of the `str` objects of recent metadata keys.
//!
//! Most messages repeat the same few keys. A cached one needs no decoding, allocation or hashing.

use pyo3::prelude::*;
use pyo3::types::PyString;
use try_lock::TryLock;

const SLOTS: usize = 64;

/// Each key has one possible slot, where it replaces any other.
static RECENT: TryLock<[Option<Py<PyString>>; SLOTS]> = TryLock::new([const { None }; SLOTS]);

/// Returns a metadata key as a `str`. Invalid UTF-8 is replaced.
pub(super) fn string<'py>(py: Python<'py>, key: &[u8]) -> Bound<'py, PyString> {
    let decode = || PyString::new(py, &String::from_utf8_lossy(key));
    let (Some(mut recent), Some(&last)) = (RECENT.try_lock(), key.last()) else {
        return decode();
    };
    let slot = &mut recent[(key.len() * 7 + usize::from(last)) % SLOTS];
    match slot.as_ref().map(|known| known.bind(py)) {
        Some(known) if known.to_str().is_ok_and(|text| text.as_bytes() == key) => known.clone(),
        _ => slot.insert(decode().unbind()).bind(py).clone(),
    }
}
