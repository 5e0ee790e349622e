//! The heartbeats of Zeebe 8.7, which are ordinary requests on two reserved subjects (W-82). Their
//! payloads are little-endian Simple Binary Encoding (SBE) messages of schema 10.

use crate::buffer::Reader;
use crate::limits::LIVENESS_TIMEOUT_MS_MIN;
use crate::time::Time;

/// The subject of the request with which a dialer offers to send heartbeats.
pub(super) const SETUP_SUBJECT: &str = "internal-heartbeat-setup";
/// The subject of heartbeat requests.
pub(super) const HEARTBEAT_SUBJECT: &str = "internal-heartbeat";

const SCHEMA: u16 = 10;
const SCHEMA_VERSION: u16 = 2;
const SETUP_REQUEST: u16 = 1;
const SETUP_RESPONSE: u16 = 2;
const YES: u8 = 1;

fn message(template: u16, block: &[u8]) -> Vec<u8> {
    let header = [block.len() as u16, template, SCHEMA, SCHEMA_VERSION];
    let header = header.into_iter().flat_map(u16::to_le_bytes);
    header.chain(block.iter().copied()).collect()
}

/// Returns the fields of an SBE message if it has this `template` id. Any schema version is
/// accepted.
fn block(bytes: &[u8], template: u16) -> Option<&[u8]> {
    let mut reader = Reader::new(bytes);
    let length = reader.u16()?;
    let is_ours = reader.u16()? == template && reader.u16()? == SCHEMA;
    reader.u16()?;
    reader.bytes(length.into()).filter(|_| is_ours)
}

/// Encodes the request with which a dialer offers to send heartbeats, with its liveness timeout.
/// The last byte turns off wall-clock timestamps in heartbeats.
pub(super) fn setup_request(timeout_ms: u32) -> Vec<u8> {
    let [a, b, c, d] = timeout_ms.to_le_bytes();
    message(SETUP_REQUEST, &[a, b, c, d, 0])
}

/// Decodes the liveness timeout in a dialer's heartbeat setup request; `None` if the request is
/// malformed or the timeout is 0.
fn read_setup_request(bytes: &[u8]) -> Option<u32> {
    let timeout_ms = Reader::new(block(bytes, SETUP_REQUEST)?).u32()?;
    (timeout_ms != 0).then_some(timeout_ms)
}

fn accepts(bytes: &[u8]) -> bool {
    block(bytes, SETUP_RESPONSE).and_then(<[u8]>::first) == Some(&YES)
}

/// The heartbeat state of one connection.
#[derive(Debug, Default)]
pub(super) struct Heartbeat {
    /// On the dialing side, the id of the setup request.
    setup: Option<u64>,
    /// On the dialing side, the interval between heartbeats, once they are enabled.
    interval_ms: Option<u32>,
    /// On the dialing side, whether the peer runs a Zeebe release that does not reply to
    /// heartbeats.
    expects_no_reply: bool,
    /// On the accepting side, the liveness timeout from the dialer's heartbeat setup request.
    offered_ms: Option<u32>,
    /// The liveness timeout in force, if any.
    timeout_ms: Option<u32>,
    /// On the dialing side, the time of the last heartbeat or of the setup request.
    sent_at: Option<Time>,
}

impl Heartbeat {
    /// On the accepting side, returns the reply to a dialer's heartbeat setup request. The liveness
    /// timeout in that request takes effect only with the first heartbeat.
    pub(super) fn reply_to_setup(&mut self, request: &[u8]) -> Vec<u8> {
        let timeout_ms = read_setup_request(request);
        self.offered_ms = timeout_ms.map(|millis| millis.max(LIVENESS_TIMEOUT_MS_MIN));
        message(SETUP_RESPONSE, &[u8::from(timeout_ms.is_some()), 0])
    }

    /// On the accepting side, handles a heartbeat. This activates the liveness timeout from the
    /// dialer's setup request.
    pub(super) fn note_heartbeat(&mut self) {
        self.timeout_ms = self.offered_ms;
    }

    /// On the dialing side, handles an unsolicited heartbeat from the listener. Such a listener
    /// expects heartbeats too, and neither side replies to them.
    pub(super) fn note_listener_heartbeat(&mut self, interval_ms: Option<u32>, timeout_ms: u32) {
        self.expects_no_reply = true;
        (self.interval_ms, self.timeout_ms) = (interval_ms, Some(timeout_ms));
    }

    /// On the dialing side, records the setup request that was just sent.
    pub(super) fn note_setup(&mut self, id: u64, now: Time) {
        (self.setup, self.sent_at) = (Some(id), Some(now));
    }

    /// On the dialing side, records a heartbeat. Returns whether the listener will reply to it.
    pub(super) fn note_sent(&mut self, now: Time) -> bool {
        self.sent_at = Some(now);
        !self.expects_no_reply
    }

    /// On the dialing side, whether `id` is that of the setup request.
    #[inline]
    pub(super) fn is_setup(&self, id: u64) -> bool {
        self.setup == Some(id)
    }

    /// On the dialing side, handles the reply to the setup request. If it accepts, `interval_ms` and
    /// `timeout_ms` take effect.
    pub(super) fn handle_setup_reply(
        &mut self,
        ok: bool,
        reply: &[u8],
        interval_ms: u32,
        timeout_ms: u32,
    ) {
        if self.interval_ms.is_none() && ok && accepts(reply) {
            (self.interval_ms, self.timeout_ms) = (Some(interval_ms), Some(timeout_ms));
        }
    }

    /// On the dialing side, the time of the next heartbeat. Other output does not postpone it,
    /// because one-way messages get no reply that would show the listener to be alive. Nor does an
    /// outstanding reply, which may wait behind a large one.
    pub(super) fn next_heartbeat(&self) -> Option<Time> {
        Some(self.sent_at?.after_millis(self.interval_ms?.into()))
    }

    /// The liveness timeout in milliseconds, or `None` while heartbeats are not enabled.
    #[inline]
    pub(super) fn timeout_ms(&self) -> Option<u32> {
        self.timeout_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn w_82_the_heartbeat_setup_request_and_its_reply_match_zeebes_encoding() {
        let offer = setup_request(15_000);
        assert_eq!(offer, b"\x05\0\x01\0\x0a\0\x02\0\x98\x3a\0\0\0");
        let mut acceptor = Heartbeat::default();
        assert_eq!(
            acceptor.reply_to_setup(&offer),
            b"\x02\0\x02\0\x0a\0\x02\0\x01\0"
        );
        assert_eq!(acceptor.timeout_ms(), None);
        acceptor.note_heartbeat();
        assert_eq!(acceptor.timeout_ms(), Some(15_000));
        // The first Zeebe release with heartbeats sent only the timeout field.
        let old = b"\x04\0\x01\0\x0a\0\x01\0\x98\x3a\0\0";
        assert_eq!(Heartbeat::default().reply_to_setup(old)[8], 1);
    }

    #[test]
    fn w_82_a_heartbeat_setup_request_that_is_malformed_or_has_timeout_0_is_declined() {
        for offer in [
            &b""[..],
            b"\x05\0\x01\0\x0a\0\x02\0\0\0\0\0\0",
            b"\x05\0\x01\0\x0b\0\x02\0\x98\x3a\0\0\0",
            b"\x05\0\x09\0\x0a\0\x02\0\x98\x3a\0\0\0",
            b"\x05\0\x01\0\x0a\0\x02\0\x98\x3a\0\0",
        ] {
            let mut acceptor = Heartbeat::default();
            assert_eq!(acceptor.reply_to_setup(offer)[8], 0, "{offer:x?}");
            acceptor.note_heartbeat();
            assert_eq!(acceptor.timeout_ms(), None);
        }
    }
}
