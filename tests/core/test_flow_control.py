"""Flow control through the public API: acknowledgements, blocked senders and their limits."""

from __future__ import annotations

import dataclasses
import math
import time
from contextlib import aclosing, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.backends import (
    HANG_SECONDS,
    AsyncioBackend,
    Backend,
    TrioBackend,
    every_backend,
    open_node,
    pair,
)
from tests.support.waiting import until

MIB = bytes(1 << 20)


@every_backend
@pytest.mark.parametrize("way", ["raise", "aclose", "break"])
@pytest.mark.parametrize("taken", [1, 7, 10])
def test_closing_a_stream_acknowledges_only_fully_processed_messages(backend, way, taken):
    counts = []

    async def dispatch(stream):
        await stream.send_many([b"job"] * 10)
        stream.finish()
        with suppress(zt.Error):
            await stream.acknowledged(10)
        counts.append(stream.acknowledged_count)

    async def main():
        async with pair(backend) as (server, peer):
            server.handle_stream("jobs", dispatch)
            jobs = await peer.open_stream("jobs").__aenter__()
            await until(lambda: jobs.is_peer_finished)
            with suppress(KeyError):
                async with aclosing(jobs) if way == "aclose" else jobs:
                    for _ in range(taken):
                        await anext(jobs)
                    if way != "break":
                        raise KeyError
            await until(lambda: counts)

    backend.run(main)
    assert counts == [taken - 1]


@pytest.mark.parametrize("has_gateway", [False, True])
async def test_a_stream_handler_that_leaves_input_unread_still_delivers_its_output(has_gateway):
    async def answer(stream):
        await anext(stream)
        await anext(stream)
        await stream.send_many([MIB] * 3)

    async with (
        open_node(TrioBackend()) as server,
        roles.gateway(server.address) as gateway,
        roles.client((gateway.node if has_gateway else server).address) as peer,
    ):
        server.handle_stream("publish", answer)
        async with peer.open_stream("publish") as stream:
            await stream.send_many([b"x"] * 5)
            assert await roles.drained(stream) == [MIB] * 3
            with pytest.raises(zt.HandlerFailure, match="without processing"):
                await stream.acknowledged(5)
            assert stream.acknowledged_count == 1


@every_backend
@pytest.mark.parametrize(("size", "count"), [(100, 20_000), (4 << 20, 6)])
async def test_a_single_acknowledgement_may_cover_more_than_the_flow_control_window(
    backend, size, count
):
    async def store(stream):
        stream.acknowledge(sum([len(batch) async for batch in stream.batches(hold=True)]))

    async with pair(backend) as (server, peer):
        server.handle_stream("store", store)
        async with peer.open_stream("store") as stream:
            await stream.send_many([bytes(size)] * count)
            assert stream.acknowledged_count == 0
            stream.finish()
            await stream.acknowledged(count)


@every_backend
async def test_exceeding_handler_bytes_max_delays_new_handlers_but_not_running_ones(backend):
    taken = {}

    async def store(stream):
        rows = taken[stream.payload] = []
        async for batch in stream.batches(hold=True):
            rows += batch
        stream.acknowledge(len(rows))

    async with pair(backend, limits=zt.Limits(handler_bytes_max=1_000)) as (server, peer):
        server.handle_stream("store", store)
        async with peer.open_stream("store", b"first") as first:
            await first.send_many([MIB] * 2)
            async with peer.open_stream("store", b"second") as second:
                await second.send(b"row")
                second.finish()
                await first.send_many([MIB] * 10)
                assert list(taken) == [b"first"]
                first.finish()
                await second.acknowledged(1)


@every_backend
async def test_blocked_senders_resume_in_order_and_cancelled_ones_send_nothing(backend):
    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        messages, began, ended = server.subscribe("log"), [], []

        async def send(number):
            began.append(number)
            try:
                await peer.send("log", bytes([number]) * 30_000)
            finally:
                ended.append(number)

        await peer.send("log", MIB)
        cancels = []
        for number in range(100):
            cancels.append(tasks.start(partial(send, number)))
            for _ in range(4):
                await backend.checkpoint()
        for cancel in cancels[::2]:
            cancel()
        await until(lambda: len(ended) == 50)
        await anext(messages)
        assert [(await anext(messages)).payload[0] for _ in range(50)] == began[1::2]


@pytest.mark.slow
async def test_a_sender_waiting_for_flow_control_credit_is_woken_only_a_few_times():
    class Steps(trio.abc.Instrument):
        count = 0

        def before_task_step(self, task):
            self.count += task.name == "sender"

    trio.lowlevel.add_instrument(steps := Steps())
    async with pair(TrioBackend()) as (server, peer), trio.open_nursery() as tasks:
        server.handle("log", lambda _: None)
        payload = bytes(65_536)
        for _ in range(2_000):
            tasks.start_soon(peer.send, "log", payload, name="sender")
    assert steps.count < 10 * 2_000


@every_backend
async def test_sends_on_more_subjects_than_subjects_max_are_all_delivered(backend):
    async with pair(backend, limits=zt.Limits(subjects_max=16)) as (server, peer):
        seen = set()
        server.handle_prefix("", lambda message: seen.add(message.subject))
        async with backend.tasks() as tasks:
            for number in range(500):
                tasks.start(partial(peer.send, str(number), b"x"))
        await until(lambda: len(seen) == 500)
        assert seen == {str(number) for number in range(500)}


@every_backend
@pytest.mark.parametrize(
    ("backlog", "limit"), [([MIB], "no limit enlarges it"), ([b""] * 256, "{}_window_count")]
)
async def test_a_send_that_times_out_names_its_limit_and_has_sent_nothing(backend, backlog, limit):
    limits = zt.Limits(subject_window_count=256, stream_window_count=256)
    async with pair(backend, limits=limits) as (server, peer):
        messages = server.subscribe("log")
        server.handle_stream("unread", lambda _: backend.sleep_forever())
        await peer.send_many("log", backlog)
        with pytest.raises(zt.DeadlineExceeded, match=limit.format("subject")) as caught:
            await peer.send("log", b"late", timeout=0.01)
        assert caught.value.retry_safe
        assert [(await anext(messages)).payload for _ in backlog] == backlog
        await peer.send("log", b"next", timeout=math.inf)
        assert (await anext(messages)).payload == b"next"
        async with peer.open_stream("unread", timeout=0) as stream:
            await stream.send_many(backlog)
            with pytest.raises(zt.DeadlineExceeded, match=limit.format("stream")):
                await stream.send(b"late", timeout=0)
            assert stream.sent_count == len(backlog)
            stream.close()


@every_backend
async def test_send_and_open_stream_time_out_while_waiting_for_a_connection(backend):
    async with open_node(backend, None) as client:
        async with open_node(backend) as server:
            peer = await client.connect(server.address)
        with pytest.raises(zt.DeadlineExceeded, match="a connection"):
            await peer.send("log", b"", timeout=0.01)
        with pytest.raises(zt.DeadlineExceeded, match="a connection"):
            await peer.open_stream("log", timeout=0.01).__aenter__()
        with pytest.raises(zt.ConfigurationError, match="nan"):
            await peer.send("log", b"", timeout=math.nan)


@pytest.mark.slow
def test_long_flow_control_waits_are_counted_and_logged_once_per_limit(caplog):
    backend = AsyncioBackend()
    expected = {"connection_bytes_max": 3, "request_window_count": 2}

    async def main():
        async with (
            open_node(backend, limits=zt.Limits(request_window_count=64)) as server,
            open_node(backend, None) as client,
            backend.tasks() as tasks,
        ):
            server.subscribe("log")
            server.handle("poll", lambda _: backend.sleep_forever())
            peer = await client.connect(server.address)
            cancels = [tasks.start(partial(peer.send, "log", MIB)) for _ in range(4)]
            cancels += [tasks.start(partial(peer.request_many, "poll", [b""] * 66, timeout=None))]
            await until(lambda: client.statistics().long_waits == expected)
            with pytest.raises(zt.DeadlineExceeded, match="request_window_count"):
                await peer.request("poll", b"", timeout=0.01)
            for cancel in cancels:
                cancel()

    backend.run(main)
    remedies = "from another task", "request_window_count", "connection_bytes_max"
    assert [caplog.text.count(remedy) for remedy in remedies] == [1, 1, 0]


@every_backend
async def test_a_send_that_waits_for_the_connections_budget_names_it(backend):
    limits = zt.Limits(message_bytes_max=1 << 20, connection_bytes_max=4 << 20)
    async with pair(backend, limits=limits) as (server, peer):
        for subject in "abc":
            server.subscribe(subject)
        await peer.send("a", bytes(1 << 20))
        with pytest.raises(zt.DeadlineExceeded, match=r"Limits\.connection_bytes_max"):
            await peer.send("b", bytes(1 << 20), timeout=0.01)


@every_backend
async def test_opening_payloads_leave_space_for_the_messages_of_their_streams(backend):
    limits = zt.Limits(message_bytes_max=1 << 20, connection_bytes_max=4 << 20)
    chunk, stored = bytes(32 << 10), []

    async def store(stream):
        stored.extend([len(message) async for message in stream])

    async def upload():
        async with peer.open_stream("store", chunk, timeout=math.inf) as stream:
            await peer.request("next", b"", timeout=None)
            await stream.send(chunk)
            stream.finish()
            await stream.acknowledged(1)

    async with pair(backend, limits=limits) as (server, peer):
        server.handle_stream("store", store)
        server.handle("next", lambda _: b"")
        async with backend.tasks() as tasks:
            for _ in range(80):
                tasks.start(upload)
        await until(lambda: stored == [len(chunk)] * 80)


@every_backend
async def test_a_cpu_bound_task_still_flushes_its_messages_and_acknowledgements(backend):
    compute = partial(time.sleep, 0.02)
    async with pair(backend) as (server, peer):
        server.subscribe("results")
        server.handle_stream("jobs", lambda stream: stream.send_many([b"job"] * 9))
        async with peer.open_stream("jobs") as jobs:
            await anext(jobs)
            written = [peer.statistics().bytes_sent]
            for _ in range(3):
                compute()
                await peer.send("results", b"done")
                written.append(peer.statistics().bytes_sent)
                await anext(jobs)
                written.append(peer.statistics().bytes_sent)
            assert len(set(written)) == len(written)
        for _ in range(1_000):
            peer.send_nowait("results", b"burst")
            written.append(peer.statistics().bytes_sent)
        assert len(set(written)) < 500


@every_backend
async def test_a_stream_handler_is_notified_when_its_node_starts_to_drain(backend):
    async def tail(stream):
        await stream.send(b"%r" % stream.is_draining)
        await stream.wait_draining()
        await stream.send(b"%r" % stream.is_draining)

    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        server.handle_stream("tail", tail)
        async with peer.open_stream("tail") as stream:
            assert await anext(stream) == b"False"
            tasks.start(partial(server.drain, math.inf))
            assert await roles.drained(stream) == [b"True"]


@every_backend
async def test_a_second_reader_of_a_stream_is_refused_until_the_first_is_cancelled(backend):
    async def echo(stream):
        await stream.send(await anext(stream))

    async with pair(backend) as (server, peer), backend.tasks() as tasks:
        server.handle_stream("echo", echo)
        async with peer.open_stream("echo") as stream:
            cancel = tasks.start(stream.__anext__)
            await backend.checkpoint()
            await backend.checkpoint()
            with pytest.raises(zt.ConfigurationError, match="one reader"):
                await anext(stream)
            cancel()
            await stream.send(b"x")
            assert await anext(stream) == b"x"


async def test_closing_a_subscription_twice_does_not_affect_a_newer_one_on_the_same_subject():
    async with pair(TrioBackend()) as (server, peer):
        async with server.subscribe("log") as old:
            await peer.send("log", b"unread")
            await until(lambda: old.buffered_bytes > 0)
            old.close()
            new = server.subscribe("log")
        await peer.send("log", b"x")
        assert (await anext(new)).payload == b"x"
        assert server.statistics().unroutable == 1


def test_the_limits_reference_page_lists_every_limit():
    page = (Path(__file__).parents[2] / "docs/reference/limits.md").read_text()
    assert [one.name for one in dataclasses.fields(zt.Limits) if f"`{one.name}`" not in page] == []


WINDOW = 64


@every_backend
async def test_long_polls_on_one_subject_do_not_block_requests_on_another(backend: Backend) -> None:
    has_job = backend.Event()

    async def wait_for_job(_: Any) -> bytes:
        await has_job.wait()
        return b"job"

    async with pair(backend, limits=backend.zt.Limits(request_window_count=WINDOW)) as (
        server,
        peer,
    ):
        server.handle("jobs", wait_for_job)
        server.handle("health", lambda _: b"up")
        jobs: list[bytes] = []

        async def poll() -> None:
            jobs.extend(await peer.request_many("jobs", [b""] * 3 * WINDOW, timeout=None))

        async with backend.tasks() as tasks:
            tasks.start(poll)
            while peer.statistics().requests_in_flight < WINDOW:
                await backend.checkpoint()
            assert await peer.request("health", b"") == b"up"
            assert await peer.request_many("health", [b""] * 100) == [b"up"] * 100
            has_job.set()
        assert jobs == [b"job"] * 3 * WINDOW


@pytest.mark.slow
async def test_forwarding_from_a_subscription_passes_back_pressure_to_the_sender():
    async def forward_all():
        async for message in messages:
            message.forward(hop)

    async def send_until_blocked():
        for count in range(2_000):
            try:
                await peer.send("news", bytes(65_536), timeout=0.2)
            except zt.DeadlineExceeded:
                return count
        pytest.fail("the sender was never slowed")

    backend = TrioBackend()
    async with (
        open_node(backend) as sink,
        open_node(backend) as relay,
        open_node(backend, None) as sender,
        backend.tasks() as tasks,
    ):
        peer = await sender.connect(relay.address)
        hop = await relay.connect(sink.address)
        received = sink.subscribe("news", buffer_bytes_max=0)
        messages = relay.subscribe("news")
        stop = tasks.start(forward_all)
        for _ in range(2):
            for _ in range(1_000):  # a burst below 64 MiB is not slowed
                await peer.send("news", bytes(65_536))
            for _ in range(1_000 + await send_until_blocked()):
                await anext(received)
        assert await sender.drain(HANG_SECONDS)
        stop()


@pytest.mark.slow
async def test_the_backlog_of_a_next_hop_is_shared_by_all_senders():
    async def forward_all():
        async for message in messages:
            message.forward(hop)

    async def send_until_blocked(peer):
        with suppress(zt.DeadlineExceeded):
            for _ in range(64):
                await peer.send("news", MIB, timeout=0.5)
                sent.append(peer)

    backend, sent = TrioBackend(), []
    async with (
        open_node(backend) as sink,
        open_node(backend) as relay,
        open_node(backend, None) as sender,
        backend.tasks() as tasks,
    ):
        hop = await relay.connect(sink.address)
        received = sink.subscribe("news", buffer_bytes_max=0)
        messages = relay.subscribe("news")
        stop = tasks.start(forward_all)
        async with trio.open_nursery() as nursery:
            for number in range(4):
                peer = await sender.connect(relay.address, pool=str(number))
                nursery.start_soon(send_until_blocked, peer)
        assert len(sent) <= 64 + 5 * 8, "the backlog, and one window of each connection"
        for _ in sent:
            await anext(received)
        await peer.send("news", MIB)
        await anext(received)
        stop()
