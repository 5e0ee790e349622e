//! Decodes and validates the messages in a datagram's body, without allocating.

use crate::limits::BUCKETS;

use super::code::*;
use super::cursor::{Reader, SHORT, checked_incarnation, checked_sid, incarnation, sid};
use super::summary::Summaries;
use super::{Address, Description, Malformed, Message, Properties, State};

impl<'a> Description<'a> {
    fn decode(reader: &mut Reader<'a>) -> Result<Self, Malformed> {
        let (sid, generation) = (sid(reader)?, reader.u64()?);
        let incarnation = incarnation(reader)?;
        let version = version(incarnation, reader)?;
        let [reach, installed, ready] = reader.array()?;
        Ok(Self {
            sid,
            generation,
            incarnation,
            version,
            reach,
            installed,
            ready,
            address: Address::decode(reader)?,
            name: name(reader)?,
            properties: properties(reader)?,
            fingerprint: reader.u64().ok(),
        })
    }
}

fn name<'a>(reader: &mut Reader<'a>) -> Result<&'a str, Malformed> {
    let length = reader.u8()?;
    let bytes = reader.bytes(length.into())?;
    if bytes.is_empty() {
        return Err(Malformed("a name is empty"));
    }
    std::str::from_utf8(bytes).map_err(|_| Malformed("a name is not UTF-8"))
}

fn properties<'a>(reader: &mut Reader<'a>) -> Result<Properties<'a>, Malformed> {
    let length = reader.u16()?;
    Properties::new(reader.bytes(length.into())?)
}

fn flag(byte: u8, known: u8) -> Result<u8, Malformed> {
    let unknown = Malformed("an unknown flag is set");
    (byte & !known == 0).then_some(byte).ok_or(unknown)
}

/// An iterator over a body's messages. It ends after an error.
#[derive(Clone, Debug)]
pub struct Messages<'a> {
    reader: Reader<'a>,
}

impl<'a> Messages<'a> {
    /// Starts iterating over the messages in `body`.
    #[must_use]
    pub const fn new(body: &'a [u8]) -> Self {
        Self {
            reader: Reader::new(body),
        }
    }

    #[inline]
    fn message(&mut self) -> Result<Option<Message<'a>>, Malformed> {
        let code = self.reader.u8()?;
        let length = self.reader.varint()?;
        let mut fields = Reader::new(self.reader.bytes(length as usize)?);
        decode(code, &mut fields)
    }
}

/// A decoded suspect, dead, left or refute message: a report about one member's state. Unlike a
/// [`Message`], it fits in registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The id of the member whose state is reported.
    pub sid: u64,
    /// The member's incarnation number at which it is reported to be in `state`.
    pub incarnation: u32,
    /// The state in which the member is reported to be.
    pub state: State,
    /// The id of the member that raised the suspicion or declared the death; 0 for a refutation or
    /// leave.
    pub by: u64,
    /// For a suspicion, the accuser's Lifeguard health score. Above 0, the accuser may itself be
    /// the slow one.
    pub health: u8,
    /// For a refutation, the incarnation number at which the member last changed what it
    /// advertises, so that receivers can detect an outdated copy; otherwise 0.
    pub version: u32,
}

impl Messages<'_> {
    /// Consumes the next message if it is a well-formed suspect, dead, left or refute message.
    /// Otherwise returns `None` and consumes nothing.
    #[inline(always)]
    pub fn next_claim(&mut self) -> Option<Claim> {
        let mut reader = self.reader;
        let state = match reader.u8().ok()? {
            SUSPECT => State::Suspect,
            DEAD => State::Dead,
            LEFT => State::Left,
            REFUTE => State::Alive,
            _ => return None,
        };
        let length = reader.varint().ok()?;
        let mut fields = Reader::new(reader.bytes(length as usize).ok()?);
        let claim = claim(state, &mut fields).ok()?;
        self.reader = reader;
        Some(claim)
    }
}

/// Decodes the fields of a suspect, dead, left or refute message. It is always inlined: otherwise
/// the result is stored to memory and reloaded at other widths, which stalls the CPU's store
/// forwarding.
#[inline(always)]
fn claim(state: State, fields: &mut Reader<'_>) -> Result<Claim, Malformed> {
    let mut claim = Claim {
        sid: sid(fields)?,
        incarnation: incarnation(fields)?,
        state,
        by: 0,
        health: 0,
        version: 0,
    };
    match state {
        State::Suspect => (claim.by, claim.health) = (sid(fields)?, fields.u8()?),
        State::Dead => claim.by = sid(fields)?,
        State::Left => {}
        State::Alive => claim.version = version(claim.incarnation, fields)?,
    }
    Ok(claim)
}

#[inline]
fn version(incarnation: u32, fields: &mut Reader<'_>) -> Result<u32, Malformed> {
    checked_version(incarnation, self::incarnation(fields)?)
}

#[inline]
const fn checked_version(incarnation: u32, version: u32) -> Result<u32, Malformed> {
    match version {
        version if version <= incarnation => Ok(version),
        _ => Err(Malformed("a description is newer than its member")),
    }
}

impl<'a> Iterator for Messages<'a> {
    type Item = Result<Message<'a>, Malformed>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        while !self.reader.rest().is_empty() {
            match self.message() {
                Ok(None) => {}
                Ok(Some(message)) => return Some(Ok(message)),
                Err(error) => {
                    self.reader = Reader::new(&[]);
                    return Some(Err(error));
                }
            }
        }
        None
    }
}

#[inline]
fn decode<'a>(code: u8, fields: &mut Reader<'a>) -> Result<Option<Message<'a>>, Malformed> {
    Ok(Some(match code {
        PING | ACK => probe(code, fields)?,
        SUSPECT => claim(State::Suspect, fields)?.into(),
        DEAD => claim(State::Dead, fields)?.into(),
        LEFT => claim(State::Left, fields)?.into(),
        REFUTE => claim(State::Alive, fields)?.into(),
        ALIVE => Message::Alive(Description::decode(fields)?),
        _ => return decode_rare(code, fields),
    }))
}

fn probe<'a>(code: u8, fields: &mut Reader<'a>) -> Result<Message<'a>, Malformed> {
    let (seq, digest) = (fields.u32()?, fields.u64()?);
    Ok(match code {
        PING => Message::Ping { seq, digest },
        _ => Message::Ack { seq, digest },
    })
}

impl From<Claim> for Message<'_> {
    #[inline]
    fn from(claim: Claim) -> Self {
        let (sid, incarnation) = (claim.sid, claim.incarnation);
        match claim.state {
            State::Suspect => Self::Suspect {
                sid,
                incarnation,
                accuser: claim.by,
                health: claim.health,
            },
            State::Dead => Self::Dead {
                sid,
                incarnation,
                reporter: claim.by,
            },
            State::Left => Self::Left { sid, incarnation },
            State::Alive => Self::Refute {
                sid,
                incarnation,
                version: claim.version,
            },
        }
    }
}

fn decode_rare<'a>(code: u8, fields: &mut Reader<'a>) -> Result<Option<Message<'a>>, Malformed> {
    Ok(Some(match code {
        PING_REQ => Message::PingReq {
            seq: fields.u32()?,
            target: sid(fields)?,
        },
        NACK => Message::Nack { seq: fields.u32()? },
        DIGEST => {
            let half = flag(fields.u8()?, 1)?;
            let buckets = fields.bytes(BUCKETS * 4)?;
            let buckets = buckets.first_chunk().ok_or(SHORT)?;
            Message::Digest { half, buckets }
        }
        PART => {
            let flags = flag(fields.u8()?, PART_LAST | PART_MORE)?;
            Message::Part {
                last: flags & PART_LAST != 0,
                more: flags & PART_MORE != 0,
            }
        }
        SUMMARIES => Message::Summaries(Summaries::new(fields.rest())?),
        WANT => Message::Want(wanted(fields.rest())?),
        HELLO => Message::Hello {
            generation: fields.u64()?,
            name: name(fields)?,
        },
        HELLO_REPLY => Message::HelloReply {
            echo: fields.u64()?,
            status: fields.u8()?,
            generation: fields.u64()?,
        },
        _ => return Ok(None),
    }))
}

fn wanted(bytes: &[u8]) -> Result<&[u8], Malformed> {
    let is_aligned = bytes.len().is_multiple_of(8);
    is_aligned.then_some(bytes).ok_or(SHORT)
}

impl Message<'_> {
    /// Checks the message's numbers as decoding does, which is cheaper than decoding its encoding.
    ///
    /// # Errors
    /// The first violation.
    #[inline]
    pub fn check_numbers(&self) -> Result<(), Malformed> {
        let member = |sid, incarnation| checked_sid(sid).and(checked_incarnation(incarnation));
        match *self {
            Self::Alive(Description {
                sid,
                incarnation,
                version,
                ..
            })
            | Self::Refute {
                sid,
                incarnation,
                version,
            } => checked_version(member(sid, incarnation)?, version).map(drop),
            Self::Suspect {
                sid,
                incarnation,
                accuser: by,
                ..
            }
            | Self::Dead {
                sid,
                incarnation,
                reporter: by,
            } => member(sid, incarnation).and(checked_sid(by)).map(drop),
            Self::Left { sid, incarnation } => member(sid, incarnation).map(drop),
            Self::PingReq { target, .. } => checked_sid(target).map(drop),
            Self::Digest { half, .. } => flag(half, 1).map(drop),
            _ => Ok(()),
        }
    }
}

/// Checks that a whole body can be decoded, without allocating.
///
/// # Errors
/// The first decoding error.
#[inline]
pub fn validate(body: &[u8]) -> Result<(), Malformed> {
    Messages::new(body).try_for_each(|message| message.map(|_| ()))
}
