//! Request and reply payloads, each uniquely identifiable.

/// The behaviour that a request's payload prescribes for its handler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Behaviour {
    /// Reply immediately.
    Now,
    /// Reply after this many nanoseconds.
    After(u64),
    /// Fail with a handler error.
    Fail,
}

const NUMBER_BYTES: usize = 8;
const BEHAVIOUR_BYTES: usize = 8;
const FAIL: u64 = u64::MAX;

/// Builds a payload that holds a request's or message's number and the behaviour for its handler.
/// It is padded to `bytes` with the number's low byte, so that corruption can be detected.
pub(crate) fn build_payload(number: u64, behaviour: Behaviour, bytes: u64) -> Vec<u8> {
    let behaviour = match behaviour {
        Behaviour::Now => 0,
        Behaviour::After(nanos) => nanos,
        Behaviour::Fail => FAIL,
    };
    let head = [number.to_le_bytes(), behaviour.to_le_bytes()].concat();
    // In a test build `resize` writes byte by byte, which would take half of a simulation's time.
    let mut payload = vec![number as u8; head.len().max(bytes as usize)];
    payload[..head.len()].copy_from_slice(&head);
    payload
}

/// The request or message number at the start of a payload; 0 if the payload is too short.
pub(crate) fn number_of(payload: &[u8]) -> u64 {
    let bytes = payload.first_chunk::<NUMBER_BYTES>();
    bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
}

pub(crate) fn behaviour_of(payload: &[u8]) -> Behaviour {
    let bytes = payload.get(NUMBER_BYTES..NUMBER_BYTES + BEHAVIOUR_BYTES);
    let behaviour = bytes.map_or(0, number_of);
    match behaviour {
        0 => Behaviour::Now,
        FAIL => Behaviour::Fail,
        nanos => Behaviour::After(nanos),
    }
}

/// Whether a payload's padding matches its number, which detects corruption.
pub(crate) fn is_intact(payload: &[u8]) -> bool {
    let padding = payload
        .get(NUMBER_BYTES + BEHAVIOUR_BYTES..)
        .unwrap_or_default();
    padding.iter().all(|byte| *byte == number_of(payload) as u8)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payloads_round_trip_and_corruption_is_detected() {
        for (behaviour, bytes) in [
            (Behaviour::Now, 0),
            (Behaviour::After(7), 100),
            (Behaviour::Fail, 17),
        ] {
            let payload = build_payload(300, behaviour, bytes);
            assert_eq!(payload.len() as u64, bytes.max(16));
            assert_eq!(
                (number_of(&payload), behaviour_of(&payload)),
                (300, behaviour)
            );
            assert!(is_intact(&payload));
        }
        assert!(!is_intact(
            &[build_payload(1, Behaviour::Now, 20), vec![2]].concat()
        ));
    }
}
