"""A drain without a given timeout finishes the one-way messages that the node has accepted."""

import time
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

import ztransport as zt
import ztransport.sync

SETTINGS = {"cluster": "tests", "tls": None}


@asynccontextmanager
async def server_with_backlog(clock, kind, seconds, count, **settings):
    """Yield a node that needs ``seconds`` for each of ``count`` messages, and the finished ones."""
    done, turn = [], trio.StrictFIFOLock()

    async def work(message):
        async with turn:
            await trio.sleep(seconds)
        done.append(message.payload)

    async def read(jobs):
        async for job in jobs:
            await work(job)

    async with trio.open_nursery() as tasks:
        async with zt.open_node("127.0.0.1:0", node_id="a", **SETTINGS, **settings) as server:
            if kind == "reader":
                tasks.start_soon(read, server.subscribe("jobs"))
            else:
                server.handle("jobs", work)
            async with zt.open_node(None, node_id="b", **SETTINGS) as client:
                peer = await client.connect(server.address)
                await peer.send_many("jobs", [b""] * count)
                assert await client.drain()
            clock.autojump_threshold = 0
            yield server, done
        tasks.cancel_scope.cancel()


def exit_with_backlog(kind, seconds, count, *drains, **settings):
    """Return how many messages finish, the virtual time of the exit, and the drains' results."""

    async def main():
        async with server_with_backlog(clock, kind, seconds, count, **settings) as (server, done):
            began = trio.current_time()
            results = [await server.drain(timeout) for timeout in drains]
        return len(done), trio.current_time() - began, results

    clock = trio.testing.MockClock()
    return trio.run(main, clock=clock)


@pytest.mark.parametrize("kind", ["handler", "reader"])
@pytest.mark.parametrize(
    ("seconds", "count", "settings", "finished", "exit_seconds"),
    [
        (0.9, 4, {}, 4, 3.6),
        (0.9, 20, {}, 20, 18),
        (4.5, 3, {}, 3, 13.5),
        (0.9, 40, {}, 27, 25),
        (5.5, 3, {}, 0, 5),
        (0.9, 20, {"drain_timeout": 5}, 5, 5),
    ],
)
def test_only_progress_extends_only_the_default_timeout_and_only_to_its_limit(
    kind, seconds, count, settings, finished, exit_seconds, caplog
):
    found = exit_with_backlog(kind, seconds, count, **settings)
    assert found[:2] == (finished, pytest.approx(exit_seconds, abs=0.2))
    assert caplog.text.count("the drain goes on") == (exit_seconds > 5)
    assert ("one-way messages are un" in caplog.text) == (finished < count)


@pytest.mark.parametrize("kind", ["handler", "reader"])
def test_a_call_of_drain_is_extended_too_and_logs_what_remains(kind, caplog):
    assert exit_with_backlog(kind, 0.9, 20, None)[::2] == (20, [True])
    assert "because 15 accepted one-way messages remain" in caplog.text


@pytest.mark.parametrize(("timeout", "seconds_max"), [(None, 26.2), (2, 7.2)])
def test_the_close_after_a_drain_that_has_given_up_is_not_extended(timeout, seconds_max):
    _, seconds, results = exit_with_backlog("reader", 0.9, 99, timeout)
    assert (seconds < seconds_max, results) == (True, [False])


@pytest.mark.slow
def test_a_blocking_server_finishes_its_backlog_at_the_end_of_its_block(caplog):
    def work(message):
        if "the drain goes on" not in caplog.text:
            time.sleep(0.1)
        done.append(message.payload)

    done = []
    with ztransport.sync.open_node("127.0.0.1:0", node_id="a", **SETTINGS) as server:
        server.handle("jobs", work)
        with ztransport.sync.open_node(None, node_id="b", **SETTINGS) as client:
            client.connect(server.address).send_many("jobs", [b""] * 200)
            assert client.drain()
    assert len(done) == 200
