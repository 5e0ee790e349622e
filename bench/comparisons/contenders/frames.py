"""The framing of the raw-stream baselines: 4-byte length, 8-byte id, payload; big-endian.

A connection's first byte selects the server's mode: echo calls, start a task for each call, only
count messages (`Walker`), or build a `bytes` object for each small (`Splitter`) or large
(`Assembler`) message.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

from comparisons.contenders.protocol import ECHOES, WAKE, WAKE_ASYNC, WAKE_TIMER, WITH_TASKS

HEADER = struct.Struct("!IQ")
HEADER_BYTES = HEADER.size
CALLS_MODE = b"c"
SINK_MODE = b"s"
MESSAGES_MODE = b"m"
EACH_MODE = b"e"
ITERATED_MODE = b"i"
TASK_MODES = {work: b"%d" % number for number, work in enumerate(WITH_TASKS)}
WAKE_MODES = {
    **dict.fromkeys((WAKE, *ECHOES), CALLS_MODE),
    **{work: TASK_MODES[work] for work in (WAKE_ASYNC, WAKE_TIMER)},
}
"""The modes for one request at a time."""
COUNT_ID = 2**64 - 1
MESSAGES_PER_BLOB = 64
BULK_BYTES_MIN = 65_536


def frame(identity: int, payload: bytes) -> bytes:
    """Encode one frame."""
    return HEADER.pack(len(payload), identity) + payload


def batch(payloads: list[bytes]) -> bytes:
    """Encode a batch of requests, whose ids are their positions."""
    return b"".join(map(frame, range(len(payloads)), payloads))


def blob_messages(payload_bytes: int) -> int:
    """The number of frames that `blob` packs into one write for this payload size."""
    return 1 if payload_bytes >= BULK_BYTES_MIN else MESSAGES_PER_BLOB


def blob(payload_bytes: int) -> bytes:
    """Build the bytes of one write of a one-way sender: 64 small frames, or one large one."""
    return frame(0, bytes(payload_bytes)) * blob_messages(payload_bytes)


def split(data: bytes) -> tuple[list[tuple[int, bytes]], bytes]:
    """Parse the complete frames as (id, payload), and return them with the remaining bytes."""
    frames: list[tuple[int, bytes]] = []
    position, size, unpack = 0, len(data), HEADER.unpack_from
    while size - position >= HEADER_BYTES:
        length, identity = unpack(data, position)
        end = position + HEADER_BYTES + length
        if end > size:
            break
        frames.append((identity, data[position + HEADER_BYTES : end]))
        position = end
    return frames, data[position:]


class Receiver(Protocol):
    """The application's side of one-way messages."""

    @property
    def take(self) -> Callable[[bytes], None]:
        """The function to call with each payload."""


@dataclass(slots=True)
class Tally:
    """Counts the one-way messages that a server has received on all its connections."""

    messages: int = 0

    def take(self, _payload: bytes) -> None:
        """Receive one message, as an application would."""
        self.messages += 1

    def reply(self, _request: object) -> bytes:
        """Return the count as an 8-byte reply, whatever the request is."""
        return self.messages.to_bytes(8)


def echo(data: bytes, tally: Tally) -> tuple[bytes, bytes]:
    """Return the replies to all complete frames in `data`, and the unparsed remainder.

    Each reply echoes its request, except that the id `COUNT_ID` gets the number of one-way messages
    received.
    """
    frames, rest = split(data)
    parts: list[bytes] = []
    for identity, payload in frames:
        reply = tally.reply(payload) if identity == COUNT_ID else payload
        parts += (HEADER.pack(len(reply), identity), reply)
    return b"".join(parts), rest


@dataclass(slots=True)
class Walker:
    """Counts the small frames of a stream without creating an object for their payloads."""

    tally: Tally
    rest: bytes = b""

    def feed(self, chunk: bytes) -> None:
        """Consume the bytes of one socket read."""
        data = self.rest + chunk if self.rest else chunk
        position, size, count, unpack = 0, len(data), 0, HEADER.unpack_from
        while size - position >= HEADER_BYTES:
            end = position + HEADER_BYTES + unpack(data, position)[0]
            if end > size:
                break
            position, count = end, count + 1
        self.rest = data[position:]
        self.tally.messages += count


@dataclass(slots=True)
class Splitter:
    """Hands each small message of a stream to the application, as `bytes`."""

    tally: Receiver
    rest: bytes = b""

    def feed(self, chunk: bytes) -> None:
        """Consume the bytes of one socket read."""
        data = self.rest + chunk if self.rest else chunk
        position, size, unpack, take = 0, len(data), HEADER.unpack_from, self.tally.take
        while (begin := position + HEADER_BYTES) <= size:
            end = begin + unpack(data, position)[0]
            if end > size:
                break
            take(data[begin:end])
            position = end
        self.rest = data[position:]


@dataclass(slots=True)
class Assembler:
    """Builds each large message of a stream as one `bytes` and counts it."""

    tally: Tally
    chunks: list[bytes] = field(default_factory=list)
    have: int = 0
    want: int = 0
    message: bytes = b""

    def feed(self, chunk: bytes) -> None:
        """Consume the bytes of one socket read."""
        self.chunks.append(chunk)
        self.have += len(chunk)
        while self.have >= (self.want or HEADER_BYTES):
            if self.want:
                self._take_message()
            else:
                self._learn_length()

    def _learn_length(self) -> None:
        if len(self.chunks[0]) < HEADER_BYTES:
            self.chunks = [b"".join(self.chunks)]
        self.want = HEADER_BYTES + HEADER.unpack_from(self.chunks[0])[0]

    def _take_message(self) -> None:
        over = self.have - self.want
        last = self.chunks[-1]
        rest = last[len(last) - over :] if over else b""
        if over:
            self.chunks[-1] = last[: len(last) - over]
        self.message = b"".join(self.chunks)
        self.tally.messages += 1
        self.chunks, self.have, self.want = [rest] if rest else [], over, 0
