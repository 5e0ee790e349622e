//! Request and reply payloads, each uniquely identifiable.

/// What the handler of a request should do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    /// Answer at once.
    Now,
    /// Answer after so many nanoseconds.
    After(u64),
    /// Fail.
    Fail,
}

const NUMBER_BYTES: usize = 8;
const WISH_BYTES: usize = 8;
const FAIL: u64 = u64::MAX;

/// The payload of a question, with as many bytes as that, if there is room for more than its own.
pub(super) fn question(number: u64, behaviour: Behaviour, bytes: u64) -> Vec<u8> {
    let behaviour = match behaviour {
        Behaviour::Now => 0,
        Behaviour::After(nanos) => nanos,
        Behaviour::Fail => FAIL,
    };
    let mut payload = [number.to_le_bytes(), behaviour.to_le_bytes()].concat();
    let length = payload.len().max(bytes as usize);
    payload.resize(length, number as u8);
    payload
}

/// The number of a question or an answer; 0 if it is none.
pub(super) fn number_of(payload: &[u8]) -> u64 {
    let bytes = payload.first_chunk::<NUMBER_BYTES>();
    bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

pub(super) fn wish_of(payload: &[u8]) -> Behaviour {
    let bytes = payload.get(NUMBER_BYTES..NUMBER_BYTES + WISH_BYTES);
    let behaviour = bytes.map_or(0, number_of);
    match behaviour {
        0 => Behaviour::Now,
        FAIL => Behaviour::Fail,
        nanos => Behaviour::After(nanos),
    }
}

/// Whether a payload arrived as it was sent.
pub(super) fn is_whole(payload: &[u8]) -> bool {
    let filling = payload.get(NUMBER_BYTES + WISH_BYTES..).unwrap_or_default();
    filling.iter().all(|byte| *byte == number_of(payload) as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn questions_are_read_as_they_are_written() {
        for (behaviour, bytes) in [
            (Behaviour::Now, 0),
            (Behaviour::After(7), 100),
            (Behaviour::Fail, 17),
        ] {
            let payload = question(300, behaviour, bytes);
            assert_eq!(payload.len() as u64, bytes.max(16));
            assert_eq!((number_of(&payload), wish_of(&payload)), (300, behaviour));
            assert!(is_whole(&payload));
        }
        assert!(!is_whole(
            &[question(1, Behaviour::Now, 20), vec![2]].concat()
        ));
    }
}
