//! Opaque user data attached to nodes, peers and connections, so that the Python binding needs no
//! lookup tables of its own.

use std::any::Any;

/// User data that the application attaches to a node, a peer or a connection; initially empty.
///
/// The engine neither inspects it nor drops it while its owner is open. It is returned with the
/// event or the command that ends its owner.
#[derive(Debug, Default)]
pub struct Value(Option<Box<dyn Any + Send>>);

impl Value {
    /// Stores a value and returns the previous one.
    pub fn set<T: Any + Send>(&mut self, value: T) -> Value {
        std::mem::replace(self, Value(Some(Box::new(value))))
    }

    /// Returns the value; `None` if it is absent or of another type.
    #[must_use]
    #[inline]
    pub fn get_mut<T: Any>(&mut self) -> Option<&mut T> {
        self.0.as_mut()?.downcast_mut()
    }

    /// Returns the value, first storing `T::default()` if it is absent; `None` if it is of another
    /// type.
    pub fn get_or_default<T: Any + Send + Default>(&mut self) -> Option<&mut T> {
        let kept = self.0.get_or_insert_with(|| Box::<T>::default());
        kept.downcast_mut()
    }

    /// Removes and returns the value; `None` if it is absent or of another type.
    #[must_use]
    pub fn take<T: Any>(&mut self) -> Option<T> {
        let kept = self.0.take_if(|kept| kept.is::<T>())?;
        kept.downcast().ok().map(|kept| *kept)
    }
}
