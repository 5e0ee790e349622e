"""No timer ends a transfer whose bytes still move, and a frozen peer is noticed all the same."""

from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.slow_link import slow_link
from tests.support.waiting import HANG_SECONDS, until
from ztransport._core import progress, uploads

pytestmark = pytest.mark.slow

TRIO = TrioBackend()
SUBJECT = "a.Files/Store"
STALL_SECONDS = 1.5
RATE = 200_000
PHOTO = bytes(int(2 * STALL_SECONDS * RATE))
PATHS = [(protocol, buffers) for protocol in ("zt/1", "grpc") for buffers in (False, True)]


@pytest.fixture(autouse=True)
def _stall_soon(monkeypatch):
    monkeypatch.setattr(uploads, "STALL_SECONDS", STALL_SECONDS)


async def side_by_side(trial, cases):
    """Run trials that mostly sleep at the same time."""
    with trio.fail_after(HANG_SECONDS):
        async with trio.open_nursery() as trials:
            for case in cases:
                trials.start_soon(trial, *case)


@asynccontextmanager
async def served(handler, **settings):
    async with open_node(TRIO, protocols=("zt/1", "grpc"), drain_timeout=0, **settings) as node:
        node.handle_stream(SUBJECT, handler)
        yield node


async def store(stream):
    async for _ in stream:
        pass


async def hang(_):
    await trio.sleep_forever()


async def upload(peer, message=PHOTO):
    async with peer.open_stream(SUBJECT) as stream:
        await stream.send(message)
        stream.finish()
    return stream.acknowledged_count


def forwarding_to(peer):
    async def forward(stream):
        async with peer.open_stream(SUBJECT) as onward:
            await stream.forward(onward)
            onward.finish()
            await onward.acknowledged(onward.sent_count)
            stream.acknowledge(onward.acknowledged_count)

    return forward


async def test_a_slow_upload_outlasts_the_wait_for_its_acknowledgement():
    async def trial(protocol, buffers):
        async with served(store) as node:
            with slow_link(node.address, up=RATE, buffers=buffers) as link:
                assert await upload(await node.connect(link.address, protocol=protocol)) == 1

    await side_by_side(trial, PATHS)


async def test_an_upload_that_freezes_on_its_way_is_given_up():
    async def trial(protocol, buffers):
        async def freeze():
            await until(lambda: link.carried > RATE / 2)
            link.freeze()

        async with served(store) as node, trio.open_nursery() as tasks:
            with slow_link(node.address, up=RATE, buffers=buffers) as link:
                tasks.start_soon(freeze)
                with pytest.raises(zt.DeadlineExceeded, match="without progress"):
                    await upload(await node.connect(link.address, protocol=protocol))

    await side_by_side(trial, PATHS)


async def test_other_traffic_does_not_hide_a_hung_handler():
    async def trial(protocol, rate):
        async def keep_busy():
            while True:
                await peer.request("a.Files/Echo", bytes(RATE // 2), timeout=None)
                await trio.sleep(0.02)

        async with served(hang) as node:
            node.handle("a.Files/Echo", lambda _: b"")
            with slow_link(node.address, up=rate, buffers=True) as link:
                peer = await node.connect(link.address, protocol=protocol)
                async with trio.open_nursery() as tasks:
                    tasks.start_soon(keep_busy)
                    with pytest.raises(zt.DeadlineExceeded, match="without progress"):
                        await upload(peer, b"row")
                    tasks.cancel_scope.cancel()

    await side_by_side(trial, [(name, rate) for name in ("zt/1", "grpc") for rate in (RATE, None)])


async def test_an_acknowledgement_may_wait_behind_a_slow_download():
    async def reply_first(stream):
        async for _ in stream:
            await stream.send(PHOTO)
            await trio.sleep(0.1)  # The acknowledgement would overtake the photo in the engine.

    async with served(reply_first) as node:
        with slow_link(node.address, down=RATE, buffers=True) as link:
            assert await upload(await node.connect(link.address), b"row") == 1


async def test_progress_behind_a_forwarding_node_counts_for_the_sender():
    async def trial(handler):
        async with served(handler) as node:
            with slow_link(node.address, up=RATE, buffers=True) as link:
                async with served(forwarding_to(await node.connect(link.address))) as gateway:
                    peer = await gateway.connect(gateway.address)
                    if handler is store:
                        assert await upload(peer) == 1
                    else:
                        with pytest.raises(zt.DeadlineExceeded, match="without progress"):
                            await upload(peer)
                        assert link.carried > len(PHOTO)

    await side_by_side(trial, [(store,), (hang,)])


async def test_a_handlers_stream_stalls_only_after_its_slow_download_has_arrived():
    async def send(stream):
        await stream.send(PHOTO)
        await progress.stalled(stream, STALL_SECONDS)
        await stream.send(b"%d" % link.carried)

    async with served(send) as node:
        with slow_link(node.address, down=RATE, buffers=True) as link:
            async with (await node.connect(link.address)).open_stream(SUBJECT) as stream:
                batches = stream.batches(hold=True)
                assert await anext(batches) == [PHOTO]
                assert int((await anext(batches))[0]) > len(PHOTO)


async def test_a_grpc_probe_waits_for_a_slow_request_and_for_a_slow_reply():
    async def trial(direction, buffers):
        impatient = zt.Limits(grpc_liveness_timeout_ms=1_500, grpc_ping_interval_ms=500)
        limits = {"up": (zt.Limits(), impatient), "down": (impatient, zt.Limits())}[direction]
        request, reply = (PHOTO, b"") if direction == "up" else (b"", PHOTO * 2)
        async with served(hang, limits=limits[0]) as node, served(hang, limits=limits[1]) as client:
            node.handle("a.Files/Swap", lambda _: reply)
            with slow_link(node.address, buffers=buffers, **{direction: RATE}) as link:
                peer = await client.connect(link.address, protocol="grpc")
                assert await peer.request("a.Files/Swap", request, timeout=None) == reply

    await side_by_side(trial, [("up", False), ("up", True), ("down", False)])
