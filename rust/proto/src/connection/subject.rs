//! Assigns numbers to the subjects that we send on, and announces them to the peer (W-14).

use super::Connection;
use crate::event::{Event, SendError};
use crate::flow_control::Flow;
use crate::frame::{Header, Kind};
use crate::limits::SUBJECT_NAME_BYTES_MAX;

impl Connection {
    /// Returns the number by which the sending methods identify the subject `name`, and announces
    /// it to the peer on first use.
    ///
    /// The number is valid only until the next call, which may reassign an idle number to another
    /// name. If `name` may have to reuse a number, this returns the placeholder 0. The real number
    /// is then assigned when a message is accepted, so that a refused message evicts no other
    /// subject.
    #[inline]
    pub fn subject(&mut self, name: &str) -> Result<u16, SendError> {
        match self.subjects.find(name) {
            Some(number) => Ok(number),
            None => self.add_subject(name),
        }
    }

    fn add_subject(&mut self, name: &str) -> Result<u16, SendError> {
        if let Some(refusal) = self.refusal {
            return Err(refusal);
        }
        if name.is_empty() || name.len() > SUBJECT_NAME_BYTES_MAX {
            return Err(SendError::Limit("subject_name_bytes_max"));
        }
        if self.subjects.is_full(self.peer.subjects_max) {
            self.subjects.postpone(name);
            return Ok(0);
        }
        self.announce(name)
    }

    /// Returns the subject number to put in an outgoing frame. If `subject` is 0, the placeholder
    /// for a name that has no number yet, a number is assigned and announced to the peer now.
    #[inline]
    pub(super) fn assign_number(&mut self, subject: u16) -> Result<u16, SendError> {
        if subject > 0 {
            return Ok(subject);
        }
        let name = self.subjects.take_postponed();
        self.announce(&name)
    }

    fn announce(&mut self, name: &str) -> Result<u16, SendError> {
        let outgoing = &self.outgoing;
        let number = self
            .subjects
            .insert(name, self.peer.subjects_max, |number| {
                outgoing.is_idle(number)
            })
            .ok_or(SendError::Limit("subjects_max"))?;
        self.outgoing.reset_subject(number);
        if self.unblock(Flow::Subject(number)) | self.unblock(Flow::Opening(number)) {
            self.pending.push(Event::SubjectCredit { subject: number });
        }
        let header = Header::new(Kind::Subject, 0, number, 0);
        self.output.put(header, &[], name.as_bytes());
        Ok(number)
    }
}
