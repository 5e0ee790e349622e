"""The log records that a node emits, and their rate limiting."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from typing import Any

import pytest
import trio

import ztransport
from tests.support.addresses import own_loopback
from tests.support.backends import Backend, TrioBackend, every_backend, open_node, pair
from ztransport._base.log import CLOSED, KINDS_MAX, Log


class ManualTimer:
    """A fake timer whose scheduled callbacks run when the test calls ``end_interval``."""

    def __init__(self) -> None:
        self.calls: list[tuple[Callable[..., None], tuple[object, ...]]] = []

    def __call__(self, function: Callable[..., None], *arguments: object) -> None:
        self.calls.append((function, arguments))

    def end_interval(self) -> None:
        calls, self.calls = self.calls, []
        for function, arguments in calls:
            function(*arguments)


def fail(kind: type[Exception]) -> Exception:
    try:
        raise kind  # noqa: TRY301
    except kind as error:
        return error


@every_backend
def test_each_distinct_handler_failure_is_logged_once_with_its_traceback(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async def pay(_: Any) -> None:
        raise ZeroDivisionError

    def validate(_: Any) -> None:
        raise KeyError

    async def main() -> None:
        async with pair(backend) as (server, peer):
            server.handle("validate", validate)
            server.handle("pay", pay)
            for subject in ("validate", "pay", "pay", "pay"):
                with pytest.raises(backend.zt.HandlerFailure):
                    await peer.request(subject, b"")

    backend.run(main)
    shown = [record.exc_info[0] for record in caplog.records if record.exc_info]
    assert shown == [KeyError, ZeroDivisionError]
    # Repeats of a failure are not logged, only counted. Closing the node logs the count.
    assert "the handler of 'pay' failed: ZeroDivisionError (2 more like this)" in caplog.messages


def test_suppressed_log_lines_are_counted_when_the_interval_ends(
    caplog: pytest.LogCaptureFixture,
) -> None:
    timer = ManualTimer()
    log = Log(timer)
    for _ in range(10):
        log.failed("pay", fail(ValueError))
    log.failed("pay", fail(KeyError))
    log.failed("ship", fail(ValueError))
    first = [f"the handler of {name}" for name in ("'pay' failed: ValueError",)]
    assert len(caplog.messages) == 3
    timer.end_interval()
    assert caplog.messages[3:] == [f"{first[0]} (9 more like this)"]
    log.failed("pay", fail(ValueError))
    assert len(caplog.messages) == 4, "a line of this kind was written just now"
    timer.end_interval()
    timer.end_interval()
    assert caplog.messages[4:] == [f"{first[0]} (1 more like this)"]
    assert not timer.calls, "an idle log schedules no timer"


def test_peers_cannot_flood_the_log_with_distinct_subjects(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log = Log(ManualTimer())
    for number in range(10 * KINDS_MAX):
        log.untaken(f"orders/{number}", "a")
    assert len(caplog.messages) == KINDS_MAX + 1


@every_backend
def test_messages_on_an_unhandled_subject_are_logged_once(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with pair(backend) as (server, peer):
            server.handle("event", lambda _: None)
            for _ in range(100):
                await peer.send("evnet", b"order placed")
            await peer.request("event", b"")
            assert server.statistics().unroutable == 100

    backend.run(main)
    (line,) = (line for line in caplog.messages if "evnet" in line)
    assert "client" in line


@every_backend
def test_connects_disconnects_and_redials_are_logged(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "ztransport.connections")
    addresses: list[str] = []

    async def main() -> None:
        async with open_node(backend, None, node_id="client") as client:
            async with open_node(backend, node_id="server") as server:
                addresses.append(server.address)
                peer = await client.connect(server.address)
            while not any("cannot reach" in line for line in caplog.messages):
                await backend.checkpoint()
            async with open_node(backend, addresses[0], node_id="server") as server:
                server.handle("echo", lambda message: message.payload)
                assert await peer.request("echo", b"on") == b"on"

    backend.run(main)
    lines = [f"{record.levelname} {record.getMessage()}" for record in caplog.records]
    # The first server may log while it drains, after the client has reconnected to the second, so
    # only the number of lines is checked and not their order.
    assert lines.count(f"INFO client: connected with server at {addresses[0]}") == 2
    assert any(
        f"WARNING client: lost server at {addresses[0]} and redials" in line for line in lines
    )
    assert sum("INFO server: connected with client at " in line for line in lines) == 2
    lost = f"WARNING client: cannot reach server at {addresses[0]}, and redials in "
    assert any(line.startswith(lost) for line in lines)


def test_a_close_without_a_known_cause_is_not_logged_as_graceful(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log = Log(ManualTimer())
    with caplog.at_level(logging.INFO, "ztransport.connections"):
        log.lost("client", "server at 127.0.0.1:9000", None, 20)
        log.left("client", "server at 127.0.0.1:9000", None)
    assert [line.rpartition(": ")[2] for line in caplog.messages] == [CLOSED] * 2
    assert "redials in 20 ms" in caplog.messages[0]


@every_backend
def test_connect_with_wait_logs_that_the_peer_is_unreachable(
    backend: Backend, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "ztransport.connections")

    async def main() -> None:
        async with open_node(backend, f"{own_loopback()}:0") as server:
            address = server.address
        async with open_node(backend, None, node_id="client") as client, backend.tasks() as tasks:
            connected = backend.Event()

            async def connect() -> None:
                await client.connect(address, wait=3_600)
                connected.set()

            tasks.start(connect)
            while not any("cannot reach" in line for line in caplog.messages):
                await backend.checkpoint()
            async with open_node(backend, address):
                await connected.wait()

    backend.run(main)
    expected = f"client: cannot reach {own_loopback()}:"
    assert any(line.startswith(expected) for line in caplog.messages)


def test_the_same_library_exception_from_two_call_sites_is_logged_twice(
    caplog: pytest.LogCaptureFixture,
) -> None:
    log = Log(ManualTimer())
    with pytest.raises(json.JSONDecodeError) as first:
        json.loads("")
    with pytest.raises(json.JSONDecodeError) as second:
        json.loads("")
    for raised in (first, second):
        log.failed("orders", raised.value)
    assert len(caplog.records) == 2


def test_an_unreachable_peer_logs_one_warning_per_failure_reason_and_outage(caplog):
    log = Log(lambda end_interval, kind: end_interval(kind))
    for _ in range(2):
        for reason in 100 * ["refused", "expired"]:
            log.unreached("client", "server", reason, 1)
        log.came("client", "server", None)
    assert [line.split()[-1] for line in caplog.messages] == 2 * ["refused", "expired", "again"]


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_ztransport_error_in_a_one_way_handler_is_counted_and_logged(
    is_async: bool, caplog: pytest.LogCaptureFixture
) -> None:
    ended = trio.Event()

    def fail(message: object) -> None:
        ended.set()
        raise ztransport.ConnectFailed("the next broker is away")

    async def fail_later(message: object) -> None:
        fail(message)

    with caplog.at_level(logging.ERROR, "ztransport"):
        async with pair(TrioBackend()) as (server, peer):
            server.handle("event", fail_later if is_async else fail)
            await peer.send("event", b"x")
            await ended.wait()
            server.handle("ping", lambda _: b"")
            await peer.request("ping", b"")
            assert server.statistics().handler_failures == 1
    assert "the next broker is away" in caplog.text


def test_the_end_of_an_outage_is_a_warning_and_is_counted(caplog):
    log = Log(ManualTimer())
    log.came("client", "server", None)
    log.lost("client", "server", None, 10)
    log.came("client", "server", None)
    log.came("client", "server", None)
    assert caplog.text.count("client: server is reachable again") == 1
    assert log.outages_ended == {"client": 1}


def test_gossip_for_a_node_that_has_left_causes_no_warning(caplog):
    caplog.set_level(logging.INFO)
    Log(ManualTimer()).untaken("zt/gossip", "b")
    assert [record.levelname for record in caplog.records] == ["INFO"]
