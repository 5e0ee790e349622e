"""No timer ends a transfer whose bytes still move, and a frozen peer is noticed all the same."""

import time
from contextlib import asynccontextmanager

import pytest
import trio

import ztransport as zt
from tests.support.backends import CLUSTER, TrioBackend, open_node
from tests.support.slow_link import slow_link
from tests.support.waiting import HANG_SECONDS, until
from ztransport._core import progress, uploads
from ztransport.gateway import _server as gateway_server
from ztransport.gateway import open_gateway

pytestmark = pytest.mark.slow

TRIO = TrioBackend()
SUBJECT = "a.Files/Store"
PROTOCOLS = ("zt/1", "grpc", "zeebe")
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
    async with open_node(TRIO, protocols=PROTOCOLS, drain_timeout=0, **settings) as node:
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
        watch = progress.Watch(stream, STALL_SECONDS)
        while (pause := watch.pause()) > 0:  # noqa: ASYNC110
            await trio.sleep(pause)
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


async def test_a_zeebe_connection_stays_open_while_its_socket_drains_slowly():
    async def trial(direction, is_frozen):
        async def freeze():
            await until(lambda: link.carried > rate)
            link.freeze()

        request, reply = (message, b"") if direction == "up" else (b"", message)
        async with served(hang, limits=impatient) as node, trio.open_nursery() as tasks:
            node.handle("swap", lambda _: reply)
            with slow_link(node.address, **{direction: rate}) as link:
                peer = await node.connect(link.address, protocol="zeebe")
                if is_frozen:
                    tasks.start_soon(freeze)
                    with pytest.raises(zt.ConnectionLost):
                        await peer.request("swap", request, timeout=None)
                else:
                    assert await peer.request("swap", request, timeout=None) == reply

    # The socket becomes writable only every 64 KiB, which takes longer than each of these limits.
    rate, message = 30_000, bytes(280_000)
    impatient = zt.Limits(
        write_stall_ms=2_000,
        liveness_timeout_ms=2_000,
        ping_interval_ms=400,
        zeebe_heartbeat_interval_ms=400,
    )
    await side_by_side(trial, [("up", False), ("down", False), ("up", True)])


async def test_a_closed_peer_delivers_its_last_message_for_as_long_as_that_moves():
    async def trial(protocol):
        limits = zt.Limits(retire_timeout_ms=1_500, zeebe_heartbeat_interval_ms=300)
        async with served(hang, limits=limits) as node, node.subscribe("photos") as photos:
            with slow_link(node.address, up=RATE) as link:
                peer = await node.connect(link.address, protocol=protocol)
                await peer.send("photos", PHOTO * 2)
                await peer.aclose()
                assert (await anext(photos)).payload == PHOTO * 2

    await side_by_side(trial, [("zt/1",), ("zeebe",)])


async def test_a_gateway_delivers_a_finished_stream_over_a_slow_link_after_its_reset(monkeypatch):
    async def send_and_reset(stream):
        await stream.send_many([PHOTO] * 2)
        stream.finish()
        await until(lambda: link.carried > RATE / 2)
        stream.reset(zt.Rejected(1, "send no more"))

    monkeypatch.setattr(gateway_server, "LINGER_SECONDS", STALL_SECONDS)
    settings = {"cluster": CLUSTER, "node_id": "gateway", "tls": None, "drain_timeout": 0}
    async with (
        served(send_and_reset) as node,
        open_gateway("127.0.0.1:0", brokers=[node.address], **settings) as gateway,
    ):
        with slow_link(gateway.node.address, down=RATE) as link:
            async with (await node.connect(link.address)).open_stream(SUBJECT) as stream:
                assert [message async for message in stream] == [PHOTO] * 2


async def test_the_time_for_which_the_event_loop_is_blocked_does_not_stall_a_stream():
    async with (
        served(hang) as node,
        (await node.connect(node.address)).open_stream(SUBJECT) as stream,
    ):
        watch = progress.Watch(stream, 0.1)
        time.sleep(0.2)  # noqa: ASYNC251
        assert watch.pause() > 0
