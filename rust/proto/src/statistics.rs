//! A connection's counters.

/// A number of messages and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Count {
    /// The number of messages.
    pub messages: u64,
    /// The total size of the counted messages in bytes, including metadata.
    pub bytes: u64,
}

impl Count {
    /// Counts one message.
    #[inline]
    pub fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes as u64;
    }
}

/// The traffic in one direction of a connection, by kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Requests.
    pub requests: Count,
    /// Successful replies.
    pub replies: Count,
    /// Faults sent in place of a reply.
    pub faults: Count,
    /// One-way messages.
    pub sends: Count,
    /// Messages on streams.
    pub streams: Count,
    /// The number of request cancellations.
    pub cancels: u64,
    /// The number of keepalive pings.
    pub pings: u64,
    /// The bytes of all frames, including headers.
    pub wire_bytes: u64,
}

/// The counters and gauges of one connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The traffic queued for the peer.
    pub sent: Traffic,
    /// The traffic received from the peer.
    pub received: Traffic,
    /// Frames that were dropped because their request or stream id is unknown or finished.
    pub ignored_ids: u64,
    /// Frames that were skipped because their type is an unknown optional extension.
    pub skipped_frames: u64,
    /// Replies and faults that arrived after their request was cancelled or had expired.
    pub late_answers: u64,
    /// Our requests whose deadline passed.
    pub expired: u64,
    /// Incoming requests that were refused without reaching the application.
    pub dropped_unstarted: u64,
    /// Zeebe requests that were refused after their dialer was told that they had been read. Any
    /// may be a one-way message whose loss the dialer cannot count.
    pub late_refusals: u64,
    /// Our one-way messages that the peer has not yet reported as delivered or consumed.
    pub unconfirmed: u64,
    /// Our requests that await a reply.
    pub requests_in_flight: u64,
    /// Incoming requests that we have not replied to yet.
    pub requests_running: u64,
    /// The number of further requests that flow control would allow on one subject, assuming that
    /// all outstanding requests are on that subject.
    pub request_credit: u64,
    /// The bytes of further requests that flow control would allow on one subject, assuming that
    /// everything in flight is on that subject.
    pub request_credit_bytes: u64,
    /// Open streams, whichever side opened them.
    pub streams_open: u64,
    /// The total announced length of partially received messages.
    pub assembly_bytes: u64,
    /// The bytes that the peer's requests, messages and partial replies count against
    /// `connection_bytes_max`. Consumed messages count until their credit is sent.
    pub held_bytes: u64,
    /// Bytes queued for the peer.
    pub output_bytes: u64,
    /// The smoothed round-trip time in nanoseconds, or 0 before the first PONG.
    pub rtt_ns: u64,
}

impl Count {
    fn merge(&mut self, other: &Self) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

impl Traffic {
    /// The number of messages of all kinds.
    #[must_use]
    pub fn messages(&self) -> u64 {
        let counts = [
            self.requests,
            self.replies,
            self.faults,
            self.sends,
            self.streams,
        ];
        counts.iter().map(|count| count.messages).sum()
    }

    fn merge(&mut self, other: &Self) {
        self.requests.merge(&other.requests);
        self.replies.merge(&other.replies);
        self.faults.merge(&other.faults);
        self.sends.merge(&other.sends);
        self.streams.merge(&other.streams);
        self.cancels += other.cancels;
        self.pings += other.pings;
        self.wire_bytes += other.wire_bytes;
    }
}

impl Statistics {
    /// Adds the counters of another connection. Values that cannot be summed, such as credit and
    /// the round-trip time, are left unchanged.
    pub fn merge(&mut self, other: &Self) {
        self.sent.merge(&other.sent);
        self.received.merge(&other.received);
        self.ignored_ids += other.ignored_ids;
        self.skipped_frames += other.skipped_frames;
        self.late_answers += other.late_answers;
        self.expired += other.expired;
        self.dropped_unstarted += other.dropped_unstarted;
        self.late_refusals += other.late_refusals;
        self.unconfirmed += other.unconfirmed;
        self.requests_in_flight += other.requests_in_flight;
        self.requests_running += other.requests_running;
        self.streams_open += other.streams_open;
        self.assembly_bytes += other.assembly_bytes;
        self.held_bytes += other.held_bytes;
        self.output_bytes += other.output_bytes;
    }
}
