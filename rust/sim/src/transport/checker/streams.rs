//! The invariants of streams: messages arrive once and in order, and acknowledgements are exact.

use super::Checker;

/// Returns the number of a stream's other direction. The checker numbers the two directions 2n and
/// 2n + 1, and the side that opened the stream writes the even one.
pub(crate) const fn opposite(direction: u64) -> u64 {
    direction ^ 1
}

/// The checker's record of one direction of a stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stream {
    slots: [u32; 2],
    began: u64,
    /// The total number of messages that the writer will send.
    planned: u64,
    sent: u64,
    read: u64,
    consumed: u64,
    acknowledged: u64,
    has_ended: bool,
    /// Whether the writer has learned that the stream is closed or reset.
    is_over: bool,
}

impl Checker {
    /// Starts tracking a stream. `planned` has the number of messages that its opener will send,
    /// and the number that it will receive. Returns the number that identifies the direction in
    /// which the opener writes.
    pub(crate) fn open_stream(&mut self, [from, to]: [u32; 2], planned: [u64; 2]) -> u64 {
        for (slots, planned) in [[from, to], [to, from]].into_iter().zip(planned) {
            self.streams.push(Stream {
                slots,
                began: self.now,
                planned,
                sent: 0,
                read: 0,
                consumed: 0,
                acknowledged: 0,
                has_ended: false,
                is_over: false,
            });
        }
        self.streams.len() as u64 - 2
    }

    /// The sequence number of the next message to write in one direction of a stream; `None` once
    /// all planned messages have been sent.
    pub(crate) fn next_in(&self, direction: u64) -> Option<u64> {
        let Stream { sent, planned, .. } = self.streams[direction as usize];
        (sent < planned).then_some(sent + 1)
    }

    pub(crate) fn wrote(&mut self, stream: u64) {
        self.streams[stream as usize].sent += 1;
    }

    /// Records that a stream message was read, and checks that it is the next in sequence.
    pub(crate) fn read(&mut self, number: u64, message: u64) {
        self.check_not_impostor(self.streams[number as usize].slots[0], "writes a stream");
        let stream = &mut self.streams[number as usize];
        stream.read += 1;
        if stream.read != message {
            let text = format!(
                "stream {number} gave message {message} as number {}",
                stream.read
            );
            self.report_violation("streams", &text);
        }
    }

    pub(crate) fn consume(&mut self, stream: u64, count: u32) {
        self.streams[stream as usize].consumed += u64::from(count);
    }

    /// Records that a stream's writer was told that `count` messages were consumed, and checks that
    /// the reader has really consumed that many.
    pub(crate) fn acknowledged(&mut self, number: u64, count: u64) {
        let consumed = self.streams[number as usize].consumed;
        self.streams[number as usize].acknowledged = count;
        self.cover("a stream was acknowledged");
        if count > consumed {
            let text = format!(
                "{count} messages of stream {number} are acknowledged, and {consumed} consumed"
            );
            self.report_violation("streams", &text);
        }
    }

    /// Checks that a reader sees the end of a stream only after all its messages.
    pub(crate) fn end_stream(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.has_ended = true;
        let (read, planned) = (stream.read, stream.planned);
        if read != planned {
            let text = format!("stream {number} ended after {read} of {planned} messages");
            self.report_violation("streams", &text);
        }
    }

    pub(crate) fn reset_stream(&mut self, number: u64) {
        self.streams[number as usize].is_over = true;
        self.cover("a stream was lost");
    }

    /// Checks that, after a stream's reader has quit early, the acknowledgements have told the
    /// writer exactly how many messages were consumed.
    pub(crate) fn reader_left(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.is_over = true;
        if stream.acknowledged != stream.consumed {
            let text = format!("the reader of stream {number} left: {stream:?}");
            self.report_violation("streams", &text);
        }
        self.cover("a reader left");
    }

    /// Checks that a writer sees a clean close only after all its messages were consumed.
    pub(crate) fn close_stream(&mut self, number: u64) {
        let stream = &mut self.streams[number as usize];
        stream.is_over = true;
        let (consumed, planned) = (stream.consumed, stream.planned);
        if number.is_multiple_of(2) {
            self.cover(
                match (planned, self.streams[opposite(number) as usize].planned) {
                    (_, 0) => "an upload was closed",
                    (0, _) => "a download was closed",
                    _ => "a two-way stream was closed",
                },
            );
        }
        if consumed != planned {
            let text = format!("stream {number} closed, and {consumed} of {planned} are consumed");
            self.report_violation("streams", &text);
        }
    }

    /// Checks that the opener of every stream has seen it close or reset, unless a fault affected
    /// one of its ends.
    pub(crate) fn check_streams(&mut self) {
        let stuck =
            |stream: &Stream| !stream.is_over && !self.is_affected(&stream.slots, stream.began);
        if let Some(both) = self.streams.chunks(2).find(|both| stuck(&both[0])) {
            let text = format!("a stream never ended: {both:?}");
            self.report_violation("streams", &text);
        }
    }
}
