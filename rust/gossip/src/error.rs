//! Errors: API misuse, and reasons for dropping a datagram.

use std::fmt;

/// An invalid call or setting.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Misuse {
    /// Neither a cluster key nor an explicit `sealing="none"` was given.
    NoSealing,
    /// Both a cluster key and `sealing="none"` were given.
    KeyAndNone,
    /// The `sealing` option is neither `cluster-key` nor `none`.
    UnknownSealing(String),
    /// A cluster key has this length instead of 32 bytes.
    KeyLength(usize),
    /// A member name has this length instead of 1 to 255 bytes.
    NameLength(usize),
    /// A member's properties cannot be encoded, for the given reason.
    Properties(&'static str),
    /// A setting is out of range. The fields are its name, value, minimum and maximum.
    OutOfRange(&'static str, u64, u64, u64),
    /// The epoch of a new key is not one above that of the newest installed key.
    Epoch(u8),
    /// A key cannot be installed while the previous rotation is in progress.
    RotationInProgress,
    /// Gossip is in plaintext, so there is no key to rotate.
    NotSealed,
    /// The member has left the cluster or lost its name, and accepts no more commands.
    Departed,
}

impl fmt::Display for Misuse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoSealing => f.write_str(
                "gossip needs a key: give one, or set sealing=\"none\" for plaintext",
            ),
            Self::KeyAndNone => {
                f.write_str("a key and sealing=\"none\" exclude each other: give one of them")
            }
            Self::UnknownSealing(word) => write!(
                f,
                "unknown sealing {word:?}: choose \"cluster-key\" or \"none\""
            ),
            Self::KeyLength(bytes) => write!(f, "a key must have 32 bytes, not {bytes}"),
            Self::NameLength(bytes) => {
                write!(f, "a name must have 1 to 255 bytes, not {bytes}")
            }
            Self::Properties(rule) => write!(f, "the properties cannot be sent: {rule}"),
            Self::OutOfRange(name, value, min, max) => {
                write!(f, "{name} is {value}: choose {min} to {max}")
            }
            Self::Epoch(epoch) => write!(
                f,
                "key epoch {epoch} cannot follow: give the epoch one above the newest (mod 256)"
            ),
            Self::RotationInProgress => f.write_str(
                "a rotation is still in progress: wait until all members are ready, or remove laggards; \
                 a wrong key can be replaced once another member has the right one",
            ),
            Self::NotSealed => f.write_str("gossip is not sealed: there is no key to rotate"),
            Self::Departed => f.write_str("this member has left the cluster: make a new one"),
        }
    }
}

impl std::error::Error for Misuse {}

/// The reason for dropping a received datagram. Dropping one only increments a counter in the
/// statistics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, strum::VariantArray)]
#[repr(u8)]
pub enum Drop {
    /// The datagram is shorter than a header and tag, or longer than the maximum.
    Length,
    /// The header has an unexpected magic byte, version, kind or flag.
    Header,
    /// The datagram has an epoch that is not installed here, or is sealed with an old key that is
    /// about to be discarded and is accepted only from current members.
    Epoch,
    /// The datagram carries the receiver's own id as its sender id, so it was reflected back.
    Reflected,
    /// The datagram's counter was already received from this sender, or is too old for the replay
    /// window to tell.
    Replay,
    /// The sender has left the cluster or was replaced by a restart, so its id is never accepted
    /// again.
    Retired,
    /// Authentication failed: the datagram is forged, or was sealed for another receiver.
    Forged,
    /// The body is authentic but cannot be decoded.
    Malformed,
    /// The sender is unknown and the table of senders is full, or the datagram replies to a join
    /// request (a hello) although none is outstanding.
    UnknownSender,
    /// The local member has left or is leaving.
    Departed,
}

impl Drop {
    /// The name under which the statistics count datagrams dropped for this reason.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Length => "length",
            Self::Header => "header",
            Self::Epoch => "epoch",
            Self::Reflected => "reflected",
            Self::Replay => "replay",
            Self::Retired => "retired",
            Self::Forged => "forged",
            Self::Malformed => "malformed",
            Self::UnknownSender => "stranger",
            Self::Departed => "departed",
        }
    }
}

impl fmt::Display for Drop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "datagram dropped: {}", self.name())
    }
}

impl std::error::Error for Drop {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn misuse_messages_name_the_remedy() {
        assert!(Misuse::NoSealing.to_string().contains("sealing=\"none\""));
        let text = Misuse::OutOfRange("helpers", 99, 0, 16).to_string();
        assert_eq!(text, "helpers is 99: choose 0 to 16");
    }
}
