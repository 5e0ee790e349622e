//! Chooses the connection for each request, as independent clients with a pool each would.

use std::collections::VecDeque;

use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

#[derive(Clone, Default)]
struct Client {
    /// Its slots without a request. The most recently used one is last.
    idle: Vec<usize>,
    busy: usize,
}

/// Numbered slots for one connection each. A client gets another when all of its own are busy.
pub(super) struct Slots {
    clients: Vec<Client>,
    /// The client of each slot.
    owners: Vec<usize>,
    /// The clients that have fewer than `pool_size` busy slots.
    ready: Vec<usize>,
    pool_size: usize,
    /// The slots that the next requests get. They count as busy.
    reserved: VecDeque<usize>,
    random: Xoshiro256PlusPlus,
}

impl Slots {
    pub(super) fn new() -> Slots {
        Slots {
            clients: Vec::new(),
            owners: Vec::new(),
            ready: Vec::new(),
            pool_size: 0,
            reserved: VecDeque::new(),
            random: Xoshiro256PlusPlus::seed_from_u64(0),
        }
    }

    /// Lets `clients` have `pool_size` requests in flight each. None may have any now.
    pub(super) fn begin(&mut self, clients: usize, pool_size: usize) {
        while let Some(slot) = self.reserved.pop_back() {
            self.release(slot);
        }
        if self.clients.len() < clients {
            self.clients.resize(clients, Client::default());
        }
        self.ready = (0..clients).collect();
        self.pool_size = pool_size;
    }

    /// Makes the next requests go to `count` different slots of every client, as far as its pool
    /// allows. Returns the number of those requests.
    pub(super) fn reserve(&mut self, count: usize) -> usize {
        for _ in 0..count.min(self.pool_size) {
            // Backwards, because a client that becomes full leaves the list.
            for index in (0..self.ready.len()).rev() {
                let slot = self.take_from(index);
                self.reserved.push_back(slot);
            }
        }
        self.reserved.len()
    }

    /// Takes the most recently used slot of a random client; `None` if all pools are full.
    ///
    /// The slot's connection may have ended, and the request then dials. If it took a spare one
    /// instead, a short window would miss the handshakes that the server causes.
    pub(super) fn take(&mut self) -> Option<usize> {
        if let Some(slot) = self.reserved.pop_front() {
            return Some(slot);
        }
        let index = (self.random.next_u64() as usize).checked_rem(self.ready.len())?;
        Some(self.take_from(index))
    }

    fn take_from(&mut self, ready_index: usize) -> usize {
        let owner = self.ready[ready_index];
        let client = &mut self.clients[owner];
        client.busy += 1;
        if client.busy == self.pool_size {
            self.ready.swap_remove(ready_index);
        }
        if let Some(slot) = client.idle.pop() {
            return slot;
        }
        self.owners.push(owner);
        self.owners.len() - 1
    }

    pub(super) fn release(&mut self, slot: usize) {
        let owner = self.owners[slot];
        let client = &mut self.clients[owner];
        if client.busy == self.pool_size {
            self.ready.push(owner);
        }
        client.busy -= 1;
        client.idle.push(slot);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn slots(clients: usize, pool_size: usize) -> Slots {
        let mut slots = Slots::new();
        slots.begin(clients, pool_size);
        slots
    }

    /// Sends requests one after another, and returns the slot of each.
    fn in_turn(slots: &mut Slots, count: usize) -> Vec<usize> {
        let request = |_| {
            let slot = slots.take().unwrap();
            slots.release(slot);
            slot
        };
        (0..count).map(request).collect()
    }

    #[test]
    fn a_pool_grows_only_while_all_are_busy_and_reuses_the_latest_slot() {
        let mut slots = slots(1, 3);
        assert_eq!(in_turn(&mut slots, 3), [0, 0, 0]);
        let taken = [(); 4].map(|()| slots.take());
        assert_eq!(taken, [Some(0), Some(1), Some(2), None]);
        slots.release(2);
        slots.release(1);
        assert_eq!(in_turn(&mut slots, 2), [1, 1]);
    }

    #[test]
    fn every_client_gets_requests_but_not_in_turn() {
        let used = in_turn(&mut slots(8, 1), 200);
        assert_eq!(used.iter().collect::<BTreeSet<_>>().len(), 8);
        assert!(used.windows(2).any(|pair| pair[0] == pair[1]));
    }

    #[test]
    fn each_reserved_slot_gets_one_request_even_if_an_earlier_one_is_idle_again() {
        for (clients, pool_size, count) in [(1, 64, 5), (1, 4, 4), (3, 1, 3), (3, 2, 6)] {
            let mut slots = slots(clients, pool_size);
            assert_eq!(slots.reserve(5), count);
            assert_eq!(in_turn(&mut slots, count), Vec::from_iter(0..count));
        }
    }

    #[test]
    fn a_new_window_gets_back_the_slots_that_a_burst_has_left() {
        let mut slots = slots(2, 2);
        slots.reserve(2);
        in_turn(&mut slots, 1);
        slots.begin(2, 2);
        let taken: BTreeSet<_> = std::iter::from_fn(|| slots.take()).collect();
        assert_eq!(taken, BTreeSet::from([0, 1, 2, 3]));
    }
}
