"""The model: tracks sent, received and acknowledged messages, and checks the nodes against it."""

import functools
import itertools
from collections import deque
from concurrent.futures import wait
from contextlib import contextmanager, suppress

import ztransport as zt
from tests.stress.delivery_model.backends import (
    BRIEFLY,
    END,
    HANG_SECONDS,
    Waiting,
    WorkerFailed,
    in_thread,
)

_serials = itertools.count()


@contextmanager
def must_end(failure):
    try:
        yield
    except Waiting:
        raise AssertionError(failure) from None


def payload_of(name, size):
    """Return a unique payload of about ``size`` bytes that starts with its sender's ``name``."""
    label = b"%s/%d/" % (name, next(_serials))
    return label * max(1, size // len(label))


class Flow:
    """The messages of one sender, which must arrive exactly once and in order."""

    def __init__(self, backend, name, send, send_many):
        self.backend = backend
        self.expected = deque()
        self._name = name
        self._send, self._send_many = send, send_many
        self._sending = None

    @property
    def is_sending(self):
        return self._sending is not None and not self._sending.done()

    def send(self, count, size):
        """Send messages in a background thread, after this sender's earlier sends have finished."""
        payloads = [payload_of(self._name, size) for _ in range(count)]
        self.expected.extend(payloads)
        self._then(self._send_many, payloads)

    def send_until_blocked(self, count, size):
        """Send messages until a send blocks, and cancel it. That send must deliver nothing."""
        if self.is_sending:
            return
        with suppress(Waiting):
            for _ in range(count):
                payload = payload_of(self._name, size)
                self.backend.call(self._send, payload, within=BRIEFLY)
                self.expected.append(payload)

    def arrived(self, payload):
        is_next = self.expected and self.expected.popleft() == payload
        assert is_next, f"a message of sender {self._name.decode()} was lost, repeated or changed"

    def wait_for_sender(self):
        if self._sending:
            assert wait([self._sending], HANG_SECONDS).done, "a sender was never woken"
            self._sending.result()

    def _then(self, function, *arguments):
        before = self._sending

        def call():
            if before:
                before.result()
            self.backend.call(function, *arguments, within=None)

        self._sending = in_thread(call)


class Topic:
    """One subscription on the server, and the messages expected on it from each client."""

    def __init__(self, backend, subscription, peers):
        self._backend, self._subscription = backend, subscription
        self.flows = [
            Flow(
                backend,
                b"%d" % number,
                functools.partial(peer.send, subscription.subject),
                functools.partial(peer.send_many, subscription.subject),
            )
            for number, peer in enumerate(peers)
        ]

    @property
    def outstanding(self):
        return sum(len(flow.expected) for flow in self.flows)

    def receive(self, count, in_batches):
        left = max(0, self.outstanding - count)
        source = self._subscription.batches() if in_batches else self._subscription
        while self.outstanding > left:
            with must_end("a one-way message never arrived"):
                received = self._backend.next(source)
            self._arrived(received if in_batches else [received])

    def receive_or_cancel(self):
        with suppress(Waiting):
            self._arrived([self._backend.next(self._subscription, within=BRIEFLY)])

    def close(self):
        """Close the subscription, as a drain would wait for a live thread that has read it."""
        self._backend.call(self._subscription.close)

    def _arrived(self, messages):
        for message in messages:
            self.flows[int(message.payload.partition(b"/")[0])].arrived(message.payload)


class Direction(Flow):
    """The model of one direction of a stream.

    ``reading`` is how its reader consumes messages: ``"singly"``, in ``"batches"``, or in batches
    that it acknowledges explicitly (``"hold"``).
    """

    def __init__(self, backend, writer, reader, reading, window_count):
        super().__init__(backend, b"stream", writer.send, writer.send_many)
        self._writer, self._reader = writer, reader
        self._holds = reading == "hold"
        self._source = reader if reading == "singly" else reader.batches(hold=self._holds)
        self._window_count = window_count
        self.is_finished = False
        self.received = 0
        self.done = 0
        """The number of messages that the reader has processed, which must be acknowledged."""
        self.perhaps_done = 0
        """The most messages that may be acknowledged.

        A handler that returns may also acknowledge the last message that it read.
        """

    def finish(self):
        if not self.is_finished:
            self.is_finished = True
            self._then(self._writer.finish)

    def receive(self, count):
        goal = self.received + min(count, len(self.expected))
        while self.received < goal:
            if self.received - self.done >= self._window_count:
                self.acknowledge()
            with must_end("a stream that is being read made no progress"):
                self._read()

    def receive_or_cancel(self):
        with suppress(Waiting):
            self._read(within=BRIEFLY)

    def receive_to_end(self):
        self.receive(len(self.expected))
        self.acknowledge()
        with must_end("the end of a stream never arrived"):
            self._read()

    def acknowledge(self, but=0):
        if self._holds:
            self.done = max(self.done, self.received - but)
            self.backend.call(self._reader.acknowledge, self.done)

    def check_count(self):
        is_true = self._writer.acknowledged_count <= max(self.done, self.perhaps_done)
        assert is_true, "messages were acknowledged that the reader has not finished"

    def wait_for_count(self):
        with suppress(Waiting, zt.Error):
            self.backend.call(self._writer.acknowledged, self.done)
        self.check_count()
        is_known = self._writer.acknowledged_count >= self.done
        assert is_known, "finished messages were never acknowledged"

    def reader_left(self, has_returned):
        if has_returned and not self._holds:
            self.perhaps_done = self.received
        self.wait_for_count()

    def wait_for_reset(self):
        with suppress(zt.Error):
            self.wait_for_sender()
        with must_end("a sender never learned that its reader left"), suppress(zt.Error):
            self.backend.call(self._writer.acknowledged, self._writer.sent_count)
        self.check_count()

    def writer_left(self, has_failed, had_finished):
        """After the writer left, check what the stream's reader gets.

        That must be every message and a clean end, or else the first few messages and an error.
        """
        errors = () if had_finished and not has_failed else (zt.Error,)
        with suppress(zt.Error):
            self.wait_for_sender()
        if not has_failed:
            self.is_finished = True
            while self.received + len(self.expected) > self._writer.sent_count:
                self.expected.pop()
        with must_end("a reader never learned that its sender left"), suppress(*errors):
            while self._read():
                self.acknowledge()

    def _read(self, within=HANG_SECONDS):
        """Read the next message or batch, and return False at the end of the stream."""
        if not self._holds:
            self.done = self.received
        received = self.backend.next(self._source, within)
        if received is END:
            is_complete = self.is_finished and not self.expected
            assert is_complete, "an incomplete stream ended without an error"
            return False
        for payload in [received] if self._source is self._reader else received:
            self.arrived(payload)
            self.received += 1
        return True


class Stream:
    """Both ends of a stream. Side 0 opened it, side 1 handles it; side n writes `directions[n]`."""

    def __init__(self, backend, peer, accepted, readings, window_count):
        self._block = backend.entered(backend.call(peer.open_stream, "publish"))
        opener = self._block.__enter__()
        self._close_opener = functools.partial(backend.call, opener.close)
        handler, end_handler = accepted.get(timeout=HANG_SECONDS)
        self._exits = {0: self._leave_block, 1: end_handler}
        self.directions = (
            Direction(backend, opener, handler, readings[0], window_count),
            Direction(backend, handler, opener, readings[1], window_count),
        )

    def complete(self):
        for direction in self.directions:
            direction.finish()
            direction.receive_to_end()
            direction.wait_for_sender()
            direction.wait_for_count()
        self.close()

    def leave(self, side, has_failed, is_direct):
        written, read = self.directions[side], self.directions[1 - side]
        had_finished = written.is_finished and not written.is_sending
        self._exits.pop(side)(WorkerFailed() if has_failed else None)
        read.reader_left(has_returned=side == 1 and not has_failed)
        # Behind a gateway, the stream's reset may queue behind unread messages. So the writer waits
        # for the reset here only on a direct connection, and otherwise after those have been read.
        if is_direct:
            read.wait_for_reset()
        written.writer_left(has_failed, had_finished)
        read.wait_for_reset()
        self.close()

    def close(self):
        while self._exits:
            self._exits.popitem()[1](None)

    def _leave_block(self, error):
        if error is None:
            self._close_opener()  # The end of an upload's block would wait for the model's reader.
        self._block.__exit__(error and type(error), error, None)
