//! Runs Python code without the loop lock of `ztransport.sync`.
//!
//! An application thread holds that lock while it calls a method of the binding. Python runs signal
//! handlers in the middle of any Python code, and one that made a call there would wait for the lock
//! that its own thread holds. The binding needs Python code to convert some arguments and to create
//! errors, so it releases the lock for that time. Other threads may use the engine meanwhile: a
//! method must convert its arguments first, and rely on no earlier decision after creating an error.

use std::cell::RefCell;
use std::sync::Weak;

use pyo3::Python;

/// A lock that its holder can release in the middle of a method. It is a trait because the loop
/// lock belongs to a higher layer.
pub(crate) trait Releasable {
    /// Calls `act` once. If the current thread holds the lock, it is released meanwhile.
    fn while_released(&self, py: Python<'_>, act: &mut dyn FnMut());
}

thread_local! {
    /// The lock that this thread has taken last as an application thread. It may be free by now.
    static LAST: RefCell<Option<Weak<dyn Releasable>>> = const { RefCell::new(None) };
}

/// Records that the current thread takes this lock.
#[inline]
pub(crate) fn note_lock<T: Releasable + 'static>(lock: &Weak<T>) {
    LAST.with_borrow_mut(|last| {
        if !(last.as_ref()).is_some_and(|last| std::ptr::addr_eq(last.as_ptr(), lock.as_ptr())) {
            *last = Some(Weak::<T>::clone(lock));
        }
    });
}

/// Calls `act`, which may run Python code, without the loop lock.
pub(crate) fn unlocked<T>(py: Python<'_>, act: impl FnOnce() -> T) -> T {
    let Some(lock) = LAST.with_borrow(|last| last.as_ref().and_then(Weak::upgrade)) else {
        return act();
    };
    let (mut act, mut result) = (Some(act), None);
    lock.while_released(py, &mut || result = act.take().map(|act| act()));
    result.expect("`while_released` calls its function once")
}
