//! The payloads that the load generator sends during one measurement, in order.

use bytes::{Buf, Bytes};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

/// A sequence of payloads and a position in it.
#[derive(Debug)]
pub(crate) struct Bodies {
    all: Vec<Bytes>,
    next: usize,
    /// The index at which the sequence ends; `None` if it repeats.
    end: Option<usize>,
}

impl Bodies {
    /// A sequence that repeats one payload.
    pub(crate) fn same(payload: Bytes) -> Bodies {
        Bodies {
            all: vec![payload],
            next: 0,
            end: None,
        }
    }

    /// Parses payloads that are each prefixed by their length, a little-endian `u32`.
    ///
    /// With `repeat_from` they are sent in a cycle that starts at that index. Without it each is
    /// sent at most once, so that a handler never sees the same key twice.
    pub(crate) fn parse(mut content: Bytes, repeat_from: Option<usize>) -> Result<Bodies, String> {
        let mut all = Vec::new();
        while let Ok(length) = content.try_get_u32_le() {
            if content.len() < length as usize {
                return Err("the file of bodies is truncated".to_owned());
            }
            all.push(content.split_to(length as usize));
        }
        if all.is_empty() || !content.is_empty() {
            return Err("the file of bodies is empty or truncated".to_owned());
        }
        Ok(Bodies {
            next: repeat_from.unwrap_or(0) % all.len(),
            end: repeat_from.is_none().then_some(all.len()),
            all,
        })
    }

    /// Limits a non-repeating sequence to the first fraction `share` (0 to 1) of its payloads, so
    /// that the warm-up leaves enough for the measurement.
    pub(crate) fn allow(&mut self, share: f64) {
        if let Some(end) = &mut self.end {
            *end = (self.all.len() as f64 * share) as usize;
        }
    }

    /// The next payload; `None` at the end of the sequence.
    pub(crate) fn peek(&self) -> Option<&Bytes> {
        match self.end {
            Some(end) if self.next >= end => None,
            _ => self.all.get(self.next),
        }
    }

    /// Advances to the next payload, after the one from [`Bodies::peek`] was sent.
    pub(crate) fn advance(&mut self) {
        self.next += 1;
        if self.end.is_none() && self.next == self.all.len() {
            self.next = 0;
        }
    }
}

/// An incompressible payload of length `bytes`. The length is also the random seed, so every run
/// sends the same payload.
pub(crate) fn random_bytes(bytes: usize) -> Bytes {
    let mut payload = vec![0; bytes];
    Xoshiro256PlusPlus::seed_from_u64(bytes as u64).fill_bytes(&mut payload);
    payload.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &[u8] = b"\x01\0\0\0a\0\0\0\0\x02\0\0\0bc\x01\0\0\0d";

    fn sent(bodies: &mut Bodies, count: usize) -> Vec<Bytes> {
        let next = || {
            let body = bodies.peek().cloned()?;
            bodies.advance();
            Some(body)
        };
        std::iter::from_fn(next).take(count).collect()
    }

    #[test]
    fn repeating_payloads_cycle_from_the_given_start_index() {
        let mut bodies = Bodies::parse(FILE.into(), Some(6)).unwrap();
        bodies.allow(0.0);
        assert_eq!(sent(&mut bodies, 5), ["bc", "d", "a", "", "bc"]);
    }

    #[test]
    fn non_repeating_payloads_are_sent_once_and_the_warm_up_uses_only_its_fraction() {
        let mut bodies = Bodies::parse(FILE.into(), None).unwrap();
        bodies.allow(0.25);
        assert_eq!(sent(&mut bodies, 9), ["a"]);
        bodies.allow(1.0);
        assert_eq!(sent(&mut bodies, 9), ["", "bc", "d"]);
    }

    #[test]
    fn truncated_payload_file_is_refused() {
        for length in [0, 2, 4, 7, FILE.len() - 1] {
            assert!(Bodies::parse(FILE[..length].into(), None).is_err());
        }
    }
}
