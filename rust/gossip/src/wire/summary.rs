//! Member states in anti-entropy responses.

use strum::VariantArray;

use super::cursor::{Reader, incarnation, put_varint, sid};
use super::{Malformed, State};

/// One member's state in an anti-entropy response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// The member's id.
    pub sid: u64,
    /// The member's state in the table of the member that sends the response.
    pub state: State,
    /// The member's incarnation number at which it is in `state`.
    pub incarnation: u32,
    /// The incarnation number at which the member last changed what it advertises, so that the
    /// receiver can detect an outdated copy.
    pub version: u32,
}

/// A sequence of encoded member states (`Summary`), which is decoded while iterating.
#[derive(Clone, Copy, Debug)]
pub struct Summaries<'a> {
    reader: Reader<'a>,
}

impl PartialEq for Summaries<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.reader.rest() == other.reader.rest()
    }
}

impl Eq for Summaries<'_> {}

impl<'a> Summaries<'a> {
    /// Validates encoded summaries and wraps them.
    ///
    /// # Errors
    /// The first decoding error.
    pub fn new(bytes: &'a [u8]) -> Result<Self, Malformed> {
        let mut reader = Reader::new(bytes);
        while !reader.rest().is_empty() {
            summary(&mut reader)?;
        }
        Ok(Self {
            reader: Reader::new(bytes),
        })
    }

    /// The wire encoding of the remaining summaries.
    #[must_use]
    pub const fn as_bytes(&self) -> &'a [u8] {
        self.reader.rest()
    }

    /// Appends the encoding of `summary` to `out`.
    pub fn put(out: &mut Vec<u8>, summary: &Summary) {
        out.extend_from_slice(&summary.sid.to_le_bytes());
        out.push(summary.state as u8);
        put_varint(out, summary.incarnation);
        put_varint(out, summary.version);
    }
}

impl Iterator for Summaries<'_> {
    type Item = Summary;

    fn next(&mut self) -> Option<Summary> {
        summary(&mut self.reader).ok()
    }
}

fn summary(reader: &mut Reader<'_>) -> Result<Summary, Malformed> {
    let (sid, state) = (sid(reader)?, reader.u8()?);
    let unknown = Malformed("a member's state is not known");
    Ok(Summary {
        sid,
        state: *State::VARIANTS.get(usize::from(state)).ok_or(unknown)?,
        incarnation: incarnation(reader)?,
        version: incarnation(reader)?,
    })
}
