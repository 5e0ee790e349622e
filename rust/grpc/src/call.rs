//! One call: what has come of it, who has it, and what it holds.

use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker, ready};

use bytes::Bytes;
use h2::RecvStream;
use ztransport_proto::event::Metadata;
use ztransport_proto::time::Time;

use crate::answer::Answer;
use crate::limits::{PREFIX_BYTES, STREAM_WINDOW_BYTES};
use crate::message::Reader;
use crate::pipe::Woken;
use crate::status::{INTERNAL, Status};

/// Who is busy with a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The message of a unary call is still arriving.
    Arriving,
    /// The application has it.
    Running,
    /// The application has it, and the client has been told or is gone.
    Abandoned,
    /// The application has answered, and the rest of the answer waits for the client.
    Leaving,
}

/// What a call brings next.
#[derive(Debug)]
pub(crate) enum Came {
    Message(Vec<u8>),
    /// The client sends no more.
    End,
    /// The client has given the call up.
    Gone,
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) stage: Stage,
    pub(crate) is_stream: bool,
    /// Whether the client still waited when the application had it.
    pub(crate) has_run: bool,
    pub(crate) subject: u16,
    pub(crate) deadline: Option<Time>,
    /// Since when its message could have come.
    pub(crate) began: Time,
    pub(crate) metadata: Option<Metadata>,
    pub(crate) answer: Answer,
    /// The only message of a unary call.
    pub(crate) message: Option<Vec<u8>>,
    body: RecvStream,
    has_ended: bool,
    /// Bytes that have come and are not cut into messages.
    chunk: Bytes,
    reader: Reader,
    /// Messages of a stream that the application has not consumed, and their bytes.
    unread: (u32, u64),
    /// Bytes that the client may not send again yet.
    withheld: usize,
    /// Bytes of its message that were admitted beyond the first window, 0 if none were.
    pub(crate) admitted: u64,
    /// Whether a message was refused since there last was room.
    pub(crate) is_refused: bool,
    /// What it held when the connection counted last.
    pub(crate) held: u64,
    /// What of it waited for the client's window when the connection looked last.
    pub(crate) backlog: usize,
    waker: Option<Waker>,
}

/// Remembers the call that something has happened to.
struct Bell {
    id: u32,
    woken: Arc<Woken>,
}

impl Wake for Bell {
    fn wake(self: Arc<Self>) {
        self.woken.note(self.id);
    }
}

impl Call {
    pub(crate) fn new(answer: Answer, body: RecvStream, reader: Reader, subject: u16) -> Self {
        Self {
            stage: Stage::Arriving,
            is_stream: false,
            has_run: false,
            subject,
            deadline: None,
            began: Time::ZERO,
            metadata: None,
            answer,
            message: None,
            body,
            has_ended: false,
            chunk: Bytes::new(),
            reader,
            unread: (0, 0),
            withheld: 0,
            admitted: 0,
            is_refused: false,
            held: 0,
            backlog: 0,
            waker: None,
        }
    }

    /// Wakes the connection for this call. One that is answered at once never needs it.
    pub(crate) fn waker(&mut self, id: u32, woken: &Arc<Woken>) -> Waker {
        let bell = || {
            let woken = Arc::clone(woken);
            Waker::from(Arc::new(Bell { id, woken }))
        };
        self.waker.get_or_insert_with(bell).clone()
    }

    /// Whether its messages may be longer than what the client's windows count.
    pub(crate) fn may_unpack(&self) -> bool {
        self.reader.may_unpack()
    }

    /// How much more of its messages was unpacked than their packed bytes explain.
    pub(crate) fn take_swollen(&mut self) -> u64 {
        self.reader.take_swollen()
    }

    /// Whether the client waits for an answer from the application.
    pub(crate) fn is_awaited(&self) -> bool {
        self.stage == Stage::Running
    }

    /// Bytes of the client's that are held for this call.
    pub(crate) fn held_bytes(&self) -> u64 {
        let message = self.message.as_ref().map_or(0, Vec::len);
        (self.reader.partial_bytes() + message) as u64 + self.unread.1
    }

    /// Brings the connection's sum up to what this call holds now.
    pub(crate) fn count_held(&mut self, sum: &mut u64) {
        let held = self.held_bytes();
        *sum = *sum + held - std::mem::replace(&mut self.held, held);
    }

    /// The next thing that the client says; a message has at most `max` bytes.
    pub(crate) fn poll_next(
        &mut self,
        context: &mut Context<'_>,
        max: u32,
    ) -> Poll<Result<Came, Status>> {
        loop {
            if let Some(message) = self.reader.take(&mut self.chunk, max)? {
                return Poll::Ready(Ok(Came::Message(message)));
            }
            if self.has_ended {
                return Poll::Pending;
            }
            match ready!(self.body.poll_data(context)) {
                Some(Ok(chunk)) => {
                    self.withheld += chunk.len();
                    self.chunk = chunk;
                    if self.admitted > 0 || self.is_stream && self.unread.0 == 0 {
                        self.give_credit(usize::MAX);
                    }
                }
                Some(Err(_)) => return Poll::Ready(Ok(Came::Gone)),
                None => {
                    self.has_ended = true;
                    return Poll::Ready(self.check_end().map(|()| Came::End));
                }
            }
        }
    }

    fn check_end(&self) -> Result<(), Status> {
        match self.reader.partial_bytes() {
            0 => Ok(()),
            _ => Err(Status::new(INTERNAL, "the call ends inside a message")),
        }
    }

    /// The message of a unary call is given to the application, and held until it has answered.
    pub(crate) fn begin_running(&mut self, bytes: usize) {
        self.stage = Stage::Running;
        self.unread = (0, bytes as u64);
    }

    /// A message of a stream was given to the application.
    pub(crate) fn note_unread(&mut self, bytes: usize) {
        self.unread.0 += 1;
        self.unread.1 += bytes as u64;
    }

    /// The application has consumed messages of a stream: the client may send more.
    pub(crate) fn release(&mut self, count: u32, bytes: u64) {
        self.unread.0 = self.unread.0.saturating_sub(count);
        self.unread.1 = self.unread.1.saturating_sub(bytes);
        match self.unread.0 {
            0 => self.give_credit(usize::MAX),
            _ => self.give_credit(bytes as usize),
        }
    }

    /// The length of a unary call's message that does not fit into the first window and was not
    /// admitted yet.
    pub(crate) fn asks_for(&self) -> Option<u64> {
        let is_new = !self.is_stream && self.admitted == 0 && self.stage == Stage::Arriving;
        let length = self.reader.announced().filter(|_| is_new)?;
        let is_long = length + PREFIX_BYTES as u64 > STREAM_WINDOW_BYTES.into();
        is_long.then_some(length)
    }

    /// The client may send the whole message.
    pub(crate) fn admit(&mut self, bytes: u64, now: Time) {
        (self.admitted, self.began) = (bytes, now);
        self.give_credit(usize::MAX);
    }

    fn give_credit(&mut self, bytes: usize) {
        let bytes = self.withheld.min(bytes);
        if bytes > 0 {
            let _ = self.body.flow_control().release_capacity(bytes);
            self.withheld -= bytes;
        }
    }
}

impl Drop for Call {
    /// What a call holds counts in the connection's window until its end.
    fn drop(&mut self) {
        self.give_credit(usize::MAX);
    }
}
