"""A busy event loop lets the library's threads take the GIL, and an idle one does nothing for that.

A loop starves a thread only while another core is idle. So these tests check the loop's sleeps,
which do not depend on the machine, with a clock by which the loop is always or never busy.
"""

import socket
import threading
import time

import anyio
import pytest

from tests.support.backends import every_backend, open_node, pair
from tests.support.threads import IS_FREE_THREADED
from tests.support.waiting import HANG_SECONDS
from ztransport._backends import gil, resolver
from ztransport._backends.resolver import is_defined_in
from ztransport._tls import watcher

pytestmark = pytest.mark.skipif(IS_FREE_THREADED, reason="there is no GIL")


@pytest.fixture(autouse=True)
def own_claims():
    gil.claims.clear()  # Those of earlier tests' threads.


@pytest.fixture
def has_slept(monkeypatch):
    """An event that the loop sets when it sleeps for a thread."""
    event, sleep = threading.Event(), gil.signal.sigtimedwait
    monkeypatch.setattr(gil.signal, "sigtimedwait", lambda *all_: event.set() or sleep(*all_))
    return event


@pytest.fixture
def busy(monkeypatch):
    monkeypatch.setattr(gil, "thread_time", time.monotonic)


@pytest.fixture
def expiries(monkeypatch):
    """The times at which the timer has woken the loop."""
    times, expire = [], gil.Sharer._expire
    monkeypatch.setattr(
        gil.Sharer, "_expire", lambda self: times.append(time.time()) or expire(self)
    )
    return times


def delay_lookups(monkeypatch, wait):
    look_up = socket.getaddrinfo

    def delayed(host, port, family=0, kind=0, protocol=0, flags=0):
        if not flags & socket.AI_NUMERICHOST:
            wait()
        return look_up(host, port, family, kind, protocol, flags)

    # On uvloop, a replaced function would leave the lookup to the loop's native threads.
    monkeypatch.setattr(
        resolver,
        "is_defined_in",
        lambda function, package: function is delayed or is_defined_in(function, package),
    )
    monkeypatch.setattr(socket, "getaddrinfo", delayed)


@every_backend
@pytest.mark.usefixtures("busy")
async def test_a_busy_loop_without_traffic_sleeps_for_a_lookup(backend, has_slept, monkeypatch):
    delay_lookups(monkeypatch, lambda: has_slept.wait(HANG_SECONDS))
    async with open_node(backend, "localhost:0"):
        assert has_slept.is_set()


@every_backend
@pytest.mark.usefixtures("busy")
async def test_a_busy_server_sleeps_for_a_watcher_that_is_overdue(backend, has_slept):
    async with pair(backend) as (server, peer), anyio.create_task_group() as tasks:
        server.handle("echo", lambda message: message.payload)
        tasks.start_soon(watcher.until, lambda: has_slept.wait(HANG_SECONDS), 0.001)
        while not has_slept.is_set():
            await peer.request("echo", b"")


@every_backend
@pytest.mark.usefixtures("busy")
async def test_a_watcher_that_is_not_due_costs_no_sleep_and_no_timer(backend, has_slept, expiries):
    async with pair(backend) as (server, peer), anyio.create_task_group() as tasks:
        server.handle("echo", lambda message: message.payload)
        tasks.start_soon(watcher.until, lambda: False, 3_600)
        await anyio.sleep(0.05)
        while gil._seconds_until_overdue() <= 0:  # noqa: ASYNC110 - the thread is starting
            await anyio.sleep(0.01)
        has_slept.clear()
        before = len(expiries)
        for _ in range(5):
            await peer.request("echo", b"")
            await anyio.sleep(0.01)
        assert not has_slept.is_set()
        assert len(expiries) <= before + 2  # The thread's start may have armed the timer.
        tasks.cancel_scope.cancel()
    assert not gil.claims


@every_backend
async def test_an_idle_loop_does_not_wake_for_a_watcher(backend, has_slept, expiries):
    checks = iter([False] * 9 + [True])
    async with open_node(backend):
        await watcher.until(lambda: next(checks), 0.01)
    assert not expiries
    assert not has_slept.is_set()


@pytest.mark.slow
@every_backend
async def test_an_idle_loop_backs_off_from_a_slow_lookup(backend, has_slept, expiries, monkeypatch):
    monkeypatch.setattr(gil, "thread_time", lambda: 0.0)
    delay_lookups(monkeypatch, lambda: time.sleep(0.5))
    async with open_node(backend, "localhost:0"):
        assert 0 < len(expiries) <= 7 + 2 * (time.time() - expiries[0])
    assert not has_slept.is_set()
