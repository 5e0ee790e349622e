//! User data on engine objects, so that the binding needs no tables of its own.

use std::any::Any;

/// What the engine's user keeps with a node, a peer or a connection; empty at first.
///
/// The engine neither looks at it nor drops it while its owner is open: it comes back with the
/// notice or the command that ends its owner.
#[derive(Debug, Default)]
pub struct Value(Option<Box<dyn Any + Send>>);

impl Value {
    /// Keeps a value; the one before is returned.
    pub fn set<T: Any + Send>(&mut self, value: T) -> Value {
        std::mem::replace(self, Value(Some(Box::new(value))))
    }

    /// The value; none if there is none of this type.
    #[must_use]
    #[inline]
    pub fn get_mut<T: Any>(&mut self) -> Option<&mut T> {
        self.0.as_mut()?.downcast_mut()
    }

    /// The same, made first where nothing is kept.
    pub fn get_or_default<T: Any + Send + Default>(&mut self) -> Option<&mut T> {
        let kept = self.0.get_or_insert_with(|| Box::<T>::default());
        kept.downcast_mut()
    }

    /// Takes the value out; none if there is none of this type.
    #[must_use]
    pub fn take<T: Any>(&mut self) -> Option<T> {
        let kept = self.0.take_if(|kept| kept.is::<T>())?;
        kept.downcast().ok().map(|kept| *kept)
    }
}
