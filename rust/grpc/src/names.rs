//! Maps gRPC method names to the small numbers by which the engine's events and calls identify
//! them.

use std::collections::HashMap;
use std::sync::Arc;

use crate::limits::NAMES_MAX;

/// A connection's table of gRPC method names. When it is full, a new name evicts the oldest, so a
/// client that calls many unknown methods cannot lock out other clients that share the connection
/// through a proxy.
#[derive(Debug, Default)]
pub(crate) struct Names {
    numbers: HashMap<Arc<str>, u16>,
    names: Vec<Arc<str>>,
    /// The index in `names` at which the next new name is stored, evicting the oldest if the table
    /// is full.
    next: usize,
}

impl Names {
    /// Returns the number of `name`, from 1, and whether it was newly assigned.
    pub(crate) fn number(&mut self, name: &str) -> (u16, bool) {
        if let Some(number) = self.numbers.get(name) {
            return (*number, false);
        }
        let name: Arc<str> = name.into();
        let index = self.next;
        self.next = (index + 1) % NAMES_MAX;
        match self.names.get_mut(index) {
            None => self.names.push(Arc::clone(&name)),
            Some(oldest) => {
                self.numbers.remove(oldest);
                *oldest = Arc::clone(&name);
            }
        }
        let number = index as u16 + 1;
        self.numbers.insert(name, number);
        (number, true)
    }

    /// The name with this number, empty when there is none.
    pub(crate) fn name(&self, number: u16) -> &str {
        let index = usize::from(number).wrapping_sub(1);
        self.names.get(index).map_or("", |name| name)
    }

    pub(crate) fn len(&self) -> u16 {
        self.names.len() as u16
    }
}

const _: () = assert!(NAMES_MAX < u16::MAX as usize);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_method_table_gives_a_new_name_the_number_of_the_oldest() {
        let mut names = Names::default();
        for index in 0..NAMES_MAX {
            let expected = (index as u16 + 1, true);
            assert_eq!(names.number(&index.to_string()), expected);
        }
        assert_eq!(names.number("1"), (2, false));
        assert_eq!(names.number("new"), (1, true));
        assert_eq!(
            (names.name(1), names.name(2), names.len()),
            ("new", "1", NAMES_MAX as u16)
        );
        assert_eq!(names.number("0"), (2, true));
    }
}
