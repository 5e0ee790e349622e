"""``send_parts`` and ``receive_parts``: a list of buffers sent on a stream as one unit."""

import itertools
import random
import struct
import time
import tracemalloc
from contextlib import asynccontextmanager

import numpy as np
import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, every_backend, pair, seeded_bytes
from tests.support.waiting import until
from ztransport._core.parts import CHUNK_BYTES, END, HEAD, MAGIC, PARTS_MAX, PAUSE_PARTS

TRIO = TrioBackend()
LARGE = 40 << 20
"""A size in bytes that exceeds every flow-control window."""


@asynccontextmanager
async def stream_ends(backend=TRIO, **settings):
    """Yield both ends of a stream."""
    accepted, has_begun, has_ended = [], backend.Event(), backend.Event()

    async def hand_over(stream):
        accepted.append(stream)
        has_begun.set()
        await has_ended.wait()

    async with pair(backend, **settings) as (server, peer):
        server.handle_stream("parts", hand_over)
        async with peer.open_stream("parts") as stream:
            await has_begun.wait()
            try:
                yield stream, accepted[0]
            finally:
                has_ended.set()
            stream.close()


def random_units():
    choose = random.Random(1).choice
    sizes = [0, 1, 7, 1_000, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES]
    one_message = CHUNK_BYTES - HEAD.size - 8
    yield from ([], [b""], [b"x"] * 20_000, [seeded_bytes(5 << 20)])
    yield from ([seeded_bytes(one_message + more)] for more in (-1, 0, 1, CHUNK_BYTES))
    for count in range(1, 30):
        yield [seeded_bytes(choose(sizes)) for _ in range(count % 6)]


@pytest.mark.slow
@every_backend
async def test_any_list_of_buffers_from_send_parts_arrives_intact_between_ordinary_messages(
    backend,
):
    smallest = zt.Limits(message_bytes_max=64 << 10)
    async with (
        stream_ends(backend, limits=smallest) as (sender, receiver),
        backend.tasks() as tasks,
    ):

        async def send():
            for unit in random_units():
                await sender.send_parts(unit)
                await sender.send(b"between")
            sender.finish()

        tasks.start(send)
        for unit in random_units():
            parts = await receiver.receive_parts(bytes_max=sum(map(len, unit)))
            assert parts == unit
            assert all(type(part) is bytearray for part in parts)
            assert await anext(receiver) == b"between"
        assert await receiver.receive_parts() is None


async def test_receive_parts_fills_the_arrays_that_allocate_returns():
    matrix = np.arange(60_000.0).reshape(200, 300)
    sent = [matrix, matrix.T, np.array(7, ">i2"), np.empty((0, 3))]
    targets = [np.empty(array.shape, array.dtype) for array in sent]
    async with stream_ends() as (sender, receiver), trio.open_nursery() as nursery:
        nursery.start_soon(sender.send_parts, sent)
        unused = iter(targets)
        parts = await receiver.receive_parts(allocate=lambda _: next(unused))
    assert all(part is target for part, target in zip(parts, targets, strict=True))
    assert all(map(np.array_equal, targets, sent))


@pytest.mark.slow
async def test_a_multipart_transfer_makes_no_second_copy_of_its_data():
    source, target = np.ones(2 * LARGE, "u1"), np.zeros(2 * LARGE, "u1")
    async with stream_ends() as (sender, receiver), trio.open_nursery() as nursery:
        tracemalloc.start()
        try:
            nursery.start_soon(sender.send_parts, [source])
            await receiver.receive_parts(bytes_max=source.nbytes, allocate=lambda _: target)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert target.all()
    assert peak < 16 << 20


async def test_the_multipart_wire_format_is_stable():
    async with stream_ends() as (sender, receiver):
        await sender.send_parts([b"ab", b"c"])
        assert await anext(receiver) == b"ZTP\1" + struct.pack("<IQQQ", 2, 3, 2, 1) + b"abc"
        await sender.send_parts([bytes(CHUNK_BYTES)])
        assert [len(await anext(receiver)) for _ in range(2)] == [64_512, 24]
        assert await anext(receiver) == b"ZTP\0"


async def test_parts_larger_than_bytes_max_are_refused_on_both_sides_before_any_allocation():
    async with stream_ends() as (sender, receiver), trio.open_nursery() as nursery:

        async def send():
            with pytest.raises(zt.LimitExceeded, match="bytes_max"):
                await sender.send_parts([b"x", bytes(LARGE)])

        nursery.start_soon(send)
        with pytest.raises(zt.LimitExceeded, match=f"bytes_max={LARGE}.*raise it"):
            await receiver.receive_parts(bytes_max=LARGE, allocate=pytest.fail)
        assert receiver.is_closed


async def test_the_refusal_of_a_single_part_is_worded_in_the_singular():
    async with stream_ends() as (sender, receiver):
        await sender.send_parts([b"abc"])
        with pytest.raises(zt.LimitExceeded, match="^1 part of 3 bytes exceeds"):
            await receiver.receive_parts(bytes_max=2)


def header(count, total, *sizes):
    return HEAD.pack(MAGIC, count, total) + struct.pack(f"<{len(sizes)}Q", *sizes)


@pytest.mark.parametrize(
    ("messages", "kind"),
    [
        ([b""], zt.ProtocolError),
        ([b"an ordinary message of some length"], zt.ProtocolError),
        ([header(PARTS_MAX, 0)], zt.LimitExceeded),
        ([header(1, 1, 1 << 60)], zt.ProtocolError),
        ([header(1, 2, 2) + b"abc"], zt.ProtocolError),
        ([header(1, 2, 2) + b"a"], zt.ProtocolError),
        ([header(1, 2, 2), b"ab"], zt.ProtocolError),
        ([header(1, 2, 2), b"??", b"ab", END], zt.ProtocolError),
    ],
    ids=["empty", "plain", "many", "sum", "long", "short", "no end", "mixed"],
)
async def test_malformed_input_to_receive_parts_raises_and_resets_the_stream(messages, kind):
    async with stream_ends() as (sender, receiver):
        await sender.send_many(messages)
        sender.finish()
        with pytest.raises(kind):
            await receiver.receive_parts(bytes_max=100)
        assert receiver.is_closed


@every_backend
async def test_cancelling_send_parts_resets_the_stream(backend):
    async with stream_ends(backend) as (receiver, sender), backend.tasks() as tasks:
        cancel = tasks.start(lambda: sender.send_parts([bytes(LARGE)]))

        def allocate(size):
            cancel()
            return bytearray(size)

        with pytest.raises(zt.HandlerFailure):
            await receiver.receive_parts(allocate=allocate)
        assert sender.is_closed
        assert receiver.is_closed


async def test_cancelling_receive_parts_resets_the_stream_only_once_a_transfer_has_begun():
    async with stream_ends() as (sender, receiver):
        with trio.move_on_after(0.01):
            await receiver.receive_parts()
        assert not receiver.is_closed
        await sender.send(header(1, 2, 2))
        with trio.CancelScope() as scope:
            await receiver.receive_parts(allocate=lambda size: scope.cancel() or bytearray(size))
        assert receiver.is_closed
        with pytest.raises(zt.HandlerFailure):
            await anext(sender)


@every_backend
async def test_targets_are_filled_in_order_however_the_sender_cuts_its_messages(backend):
    async def send():
        await sender.send(header(2, len(data), len(data) // 2, len(data) // 2))
        start, choose = 0, random.Random(1).choice
        while start < len(data):
            size = choose([0, 1, 32_767, 32_768, 32_769, 200_000, *[CHUNK_BYTES] * 9])
            await sender.acknowledged(choose([0, sender.sent_count]))
            await sender.send(data[start : (start := start + size)])
        await sender.send_many([END, b"next"])

    data = seeded_bytes(4 << 20)
    async with stream_ends(backend) as (sender, receiver), backend.tasks() as tasks:
        tasks.start(send)
        parts = await receiver.receive_parts(allocate=lambda size: np.empty(size // 8))
        assert b"".join(parts) == data
        assert await anext(receiver) == b"next"


@pytest.mark.parametrize("more", [-1, 0, 1])
async def test_only_the_message_that_completes_a_target_wakes_its_reader(more, monkeypatch):
    async def send():
        await sender.send(header(1, len(data), len(data)))
        await sender.acknowledged(1)
        await sender.send_many([*chunks, END])

    async def read(stream, former=zt.Stream.__anext__):
        taken.append(await former(stream))
        return taken[-1]

    data, taken = seeded_bytes(3 * CHUNK_BYTES + more), []
    chunks = [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]
    monkeypatch.setattr(zt.Stream, "__anext__", read)
    async with stream_ends() as (sender, receiver), TRIO.tasks() as tasks:
        tasks.start(send)
        assert await receiver.receive_parts(allocate=lambda _: bytearray(len(data))) == [data]
    assert taken[1:] == [chunks[-1], END]


@every_backend
async def test_nothing_writes_to_a_target_after_a_cancellation(backend):
    async def receive():
        try:
            await receiver.receive_parts(allocate=lambda _: target)
        finally:
            target.append(0)  # This fails while anything holds the buffer.

    target, chunk = bytearray(9 * CHUNK_BYTES), b"x" * CHUNK_BYTES
    async with stream_ends(backend) as (sender, receiver), backend.tasks() as tasks:
        cancel = tasks.start(receive)
        await sender.send_many([header(1, len(target), len(target)), chunk])
        await sender.acknowledged(2)
        cancel()
        # The next message arrives before the cancelled task runs.
        sender.send_nowait(chunk)
        for _ in range(3):
            sender.peer._engine.settle(polls=True)
        await until(lambda: receiver.is_closed)
    assert target.count(b"x") == CHUNK_BYTES


async def test_receiving_many_empty_parts_can_be_cancelled():
    sizes = []

    def allocate(size):
        if not sizes:
            scope.cancel()
            time.sleep(0.012)  # This outlasts the task's time slice.
        sizes.append(size)
        return b""

    async with stream_ends() as (sender, receiver):
        await sender.send_parts([b""] * (PAUSE_PARTS + 1))
        with trio.CancelScope() as scope:
            await receiver.receive_parts(allocate=allocate)
    assert len(sizes) == PAUSE_PARTS


@every_backend
async def test_concurrent_send_parts_calls_do_not_interleave(backend):
    async with stream_ends(backend) as (sender, receiver), backend.tasks() as tasks:
        units = [[bytes([number]) * size] for number, size in enumerate([3 << 20, 5] * 4)]
        for unit in units:
            tasks.start(lambda unit=unit: sender.send_parts(unit))
        assert sorted([await receiver.receive_parts() for _ in units]) == units


async def test_an_ordinary_send_during_send_parts_fails_both_sender_and_receiver():
    async with stream_ends() as (receiver, sender), trio.open_nursery() as nursery:

        async def send():
            with pytest.raises(zt.ConfigurationError, match="another task sent"):
                await sender.send_parts([bytes(LARGE)])

        def allocate(size):
            nursery.start_soon(sender.send, bytes(CHUNK_BYTES))
            return bytearray(size)

        nursery.start_soon(send)
        with pytest.raises(zt.HandlerFailure):
            await receiver.receive_parts(allocate=allocate)


@pytest.mark.parametrize(
    ("parts", "kind", "text"),
    [
        (np.zeros((2, 2)), TypeError, r"send_parts\(\[buffer\]\)"),
        ([b"a", "text"], TypeError, "encode it"),
        ([b"a", np.zeros((3, 3), "u1")[:, 1]], BufferError, "ascontiguousarray"),
    ],
)
async def test_invalid_parts_are_rejected_before_anything_is_sent(parts, kind, text):
    async with stream_ends() as (sender, _):
        with pytest.raises(kind, match=text):
            await sender.send_parts(parts)
        assert (sender.sent_count, sender.is_closed) == (0, False)


@pytest.mark.parametrize("allocate", [bytes, np.empty, lambda _: None])
async def test_the_allocate_callback_must_return_a_writable_buffer_of_the_exact_size(allocate):
    async with stream_ends() as (sender, receiver):
        await sender.send_parts([b"abc"])
        with pytest.raises(zt.ConfigurationError, match="writable.* exactly 3 bytes") as raised:
            await receiver.receive_parts(allocate=allocate)
        assert not raised.value.retry_safe


@pytest.mark.parametrize("announced", [header(1, LARGE, LARGE), header(PARTS_MAX, 0)])
async def test_announced_parts_take_no_memory_before_they_arrive(announced):
    async with stream_ends() as (sender, receiver):
        await sender.send(announced)
        await sender.finish()
        tracemalloc.start()
        try:
            with pytest.raises(zt.ProtocolError, match="before the parts were complete"):
                await receiver.receive_parts()
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak < 1 << 20


async def test_an_endless_iterable_of_parts_is_refused():
    async with stream_ends() as (sender, _):
        with pytest.raises(zt.LimitExceeded, match="at most"):
            await sender.send_parts(itertools.repeat(b""))
