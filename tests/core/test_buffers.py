"""Payloads that are buffers other than `bytes`."""

import array
import collections
import ctypes
import mmap
import pickle
import resource
import typing
from pathlib import Path

import numpy as np
import pytest

import ztransport as zt
from tests.support.backends import AsyncioBackend, TrioBackend, every_backend, open_node, pair
from tests.support.blocking import connected
from ztransport._base import buffers
from ztransport._core import parts as _parts

MATRIX = np.arange(12.0).reshape(3, 4)
BUFFERS = {
    "matrix": MATRIX,
    "large": np.arange(50_000),
    "Fortran order": MATRIX.T,
    "big-endian": np.arange(5, dtype=">i4"),
    "signed bytes": np.arange(5, dtype="i1"),
    "complex": np.arange(5) * 1j,
    "records": np.ones(3, dtype=[("Order", "i4"), ("price", "f8")]),
    "no dimension": np.array(2.5),
    "empty": np.empty((3, 0)),
    "view": MATRIX.data,
    "array": array.array("d", range(5)),
    "ctypes": (ctypes.c_uint16 * 5)(*range(5)),
    "pickle": pickle.PickleBuffer(MATRIX),
    "every second byte": memoryview(bytes(range(10)))[::2],
}


@every_backend
async def test_a_buffer_arrives_as_its_bytes_in_requests_replies_metadata_sends_and_streams(
    backend,
):
    async def mirror(stream):
        await stream.send(stream.payload)
        await stream.send(await anext(stream))

    async with pair(backend) as (server, peer):
        server.handle("echo", lambda message: message.payload + message.metadata["m"])
        server.handle("get", lambda message: BUFFERS[message.payload.decode()])
        server.handle_stream("mirror", mirror)
        inbox = server.subscribe("note")
        for name, buffer in BUFFERS.items():
            wanted = memoryview(buffer).tobytes()
            small = buffer if len(wanted) < 1_000 else b""
            extra = memoryview(small).tobytes()
            assert await peer.request("echo", buffer, metadata={"m": small}) == wanted + extra
            assert await peer.request("get", name.encode()) == wanted
            await peer.send("note", buffer)
            assert (await anext(inbox)).payload == wanted
            async with peer.open_stream("mirror", small) as stream:
                await stream.send(buffer)
                assert [each async for each in stream] == [extra, wanted]


@pytest.mark.parametrize(
    ("payload", "kind", "remedy"),
    [
        (MATRIX[:, 1], BufferError, "not contiguous.*ascontiguousarray"),
        (np.array([object()]), TypeError, "Python objects: serialize"),
        (np.ones(1, dtype=[("a", "i4"), ("b", "O")]), TypeError, "Python objects: serialize"),
        (np.zeros(2, dtype="M8[s]"), BufferError, "array.view"),
    ],
    ids=["column", "objects", "records with objects", "dates"],
)
async def test_an_unsendable_array_raises_an_error_with_the_remedy(payload, kind, remedy):
    async with pair(AsyncioBackend()) as (_, peer):
        with pytest.raises(kind, match=remedy):
            await peer.request("echo", payload)
        with pytest.raises(kind, match=remedy):
            peer.send_nowait("note", payload)


async def test_a_buffer_may_be_modified_once_send_returns():
    async with pair(AsyncioBackend()) as (server, peer):
        inbox, buffer = server.subscribe("note"), bytearray(b"a" * 200_000)
        await peer.send("note", buffer)
        buffer[:] = b"b"
        assert (await anext(inbox)).payload == b"a" * 200_000


async def test_a_send_refused_for_lack_of_credit_does_not_copy_its_buffer():
    """Detects a copy by its page faults: reading a new array faults at least once per huge page."""
    size = 64 << 20
    limits = zt.Limits(message_bytes_max=size, connection_bytes_max=4 * size)

    def faults_of_refusal(send):
        untouched = np.empty(size // 8)
        before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
        with pytest.raises(zt.WouldBlock):
            send(untouched)
        return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before

    async with pair(AsyncioBackend(), limits=limits, drain_timeout=0) as (server, peer):
        server.handle("note", lambda _: None)
        server.handle_stream("rows", lambda stream: stream.wait_draining())
        async with peer.open_stream("rows") as stream:
            for send in (stream.send_nowait, lambda payload: peer.send_nowait("note", payload)):
                with pytest.raises(zt.WouldBlock):  # noqa: PT012
                    for _ in range(1_000):
                        send(bytes(60_000))
                assert min(faults_of_refusal(send) for _ in range(3)) < 16
            stream.close()


@pytest.mark.parametrize(
    "path", ["reply", "deferred", "request_many", "metadata", "stream", "group", "grpc"]
)
def test_an_oversized_buffer_is_refused_without_being_read(path):
    async def use(node, server, huge):
        server.handle("reply", lambda _: huge)
        server.handle("deferred", lambda message: message.defer().send(huge))
        peer = await node.connect(server.address, protocol="grpc" if path == "grpc" else "zt/1")
        if path == "request_many":
            raise (await peer.request_many("reply", [huge]))[0]
        if path == "stream":
            await peer.open_stream("reply", huge)
        if path == "group":
            async with zt.open_group(node, [server.address]) as group:
                await group.request("reply", huge)
        metadata = {"key": huge} if path == "metadata" else None
        await peer.request(path, huge if path == "grpc" else b"", metadata=metadata)

    async def main():
        async with (
            open_node(backend, protocols=("zt/1", "grpc")) as server,
            open_node(backend, None) as node,
        ):
            with pytest.raises(zt.LimitExceeded):
                await use(node, server, huge)

    def resident_pages():
        """Reading a page of the mapping makes it resident."""
        return int(Path("/proc/self/statm").read_text().split()[1])

    huge, before = mmap.mmap(-1, 256 << 20), resident_pages()
    (backend := AsyncioBackend()).run(main)
    assert (resident_pages() - before) * mmap.PAGESIZE < len(huge) / 2


def refilling(pieces):
    """Yield each piece in one buffer, as a loop over ``readinto`` does."""
    buffer = bytearray(max(map(len, pieces)))
    for piece in pieces:
        buffer[: len(piece)] = piece
        yield memoryview(buffer)[: len(piece)]


class Refilling(collections.UserList):
    """A collection whose items do not exist at the same time."""

    def __iter__(self):
        return refilling(self.data)


class RefillingList(list):
    def __iter__(self):
        return refilling(self[:])


PIECES = [b"aaaa", b"bbbb", b"cc"]


@pytest.mark.parametrize("source", [refilling, Refilling, RefillingList])
async def test_payloads_are_sent_as_they_were_yielded(source):
    async def mirror(stream):
        await stream.send_many(await stream.receive_parts())
        await stream.send_many([each async for each in stream])

    async with pair(TrioBackend()) as (server, peer):
        server.handle("echo", lambda message: message.payload)
        server.handle_stream("mirror", mirror)
        inbox = server.subscribe("note")
        assert await peer.request_many("echo", source(PIECES)) == PIECES
        await peer.send_many("note", source(PIECES))
        assert [(await anext(inbox)).payload for _ in PIECES] == PIECES
        async with peer.open_stream("mirror") as stream:
            await stream.send_parts(source(PIECES))
            await stream.send_many(source(PIECES))
            stream.finish()
            assert [each async for each in stream] == 2 * PIECES


@pytest.mark.parametrize(
    "hold",
    [
        lambda item: collections.OrderedDict(weights=item).values(),
        lambda item: collections.defaultdict(list, weights=item).values(),
        typing.NamedTuple("Model", [("weights", object)]),
        lambda item: type("Layers", (list,), {})([item]),
        lambda item: type("Queue", (collections.deque,), {})([item]),
    ],
)
@pytest.mark.parametrize("listed", [buffers.listed, _parts.listed])
def test_buffers_that_a_container_holds_are_not_copied(hold, listed):
    (item,) = listed(hold(MATRIX))
    assert item is MATRIX


def test_the_blocking_api_sends_payloads_as_they_were_yielded():
    def mirror(stream):
        stream.send_many(stream.receive_parts())
        stream.send_many(stream)

    with connected() as (node, peer):
        node.handle("echo", lambda message: message.payload)
        node.handle_stream("mirror", mirror)
        inbox = node.subscribe("note")
        assert peer.request_many("echo", refilling(PIECES)) == PIECES
        peer.send_many("note", refilling(PIECES))
        assert [next(inbox).payload for _ in PIECES] == PIECES
        with peer.open_stream("mirror") as stream:
            stream.send_parts(refilling(PIECES))
            stream.send_many(refilling(PIECES))
            assert stream.send_many_nowait(refilling(PIECES)) == len(PIECES)
            stream.finish()
            assert list(stream) == 3 * PIECES


async def test_a_generator_that_raises_sends_nothing_and_a_bad_item_fails_in_its_turn():
    async with pair(TrioBackend()) as (server, peer):
        inbox = server.subscribe("note")
        with pytest.raises(ZeroDivisionError):
            await peer.send_many("note", (b"%d" % (1 // number) for number in (1, 0)))
        with pytest.raises(TypeError, match="not text"):
            await peer.send_many("note", iter([b"first", "second"]))
        assert (await anext(inbox)).payload == b"first"
