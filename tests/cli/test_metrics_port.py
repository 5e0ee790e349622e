"""The port of ``--metrics``: its page, and its limit on connections."""

import socket
import threading
from contextlib import ExitStack, asynccontextmanager

import pytest
import trio

from ztransport.cli import _monitoring
from ztransport.cli._service import Service
from ztransport.testing import loopback_cluster

LIMIT = 4


@asynccontextmanager
async def port():
    """Yield a function that connects to the port, and sends some bytes."""

    def connect(data):
        client = clients.enter_context(socket.create_connection((host, int(number)), timeout=8))
        client.sendall(data)
        return client

    async with loopback_cluster(["broker"]) as (node,):
        with (
            _monitoring.monitoring(("127.0.0.1", 0), Service(node)) as address,
            ExitStack() as clients,
        ):
            host, number = address.split(":")
            yield connect


def get(path):
    return f"GET {path} HTTP/1.1\r\nHost: test\r\n\r\n".encode()


async def response(client):
    with client.makefile() as text:
        return await trio.to_thread.run_sync(text.read)


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(_monitoring, "CONNECTIONS_MAX", LIMIT)
    monkeypatch.setattr(_monitoring, "_POLL_SECONDS", 0.01)


async def test_the_page_has_the_metrics_of_the_process():
    async with port() as connect:
        page = await response(connect(get("/metrics")))
    for name in ("cpu_seconds_total", "resident_memory_bytes", "open_fds", "max_fds"):
        assert f"\nprocess_{name} " in page


@pytest.mark.parametrize("sent", [b"", b"GET /li"])
async def test_idle_clients_neither_add_threads_nor_hold_up_a_probe(sent):
    async with port() as connect:
        before = threading.active_count()
        idle = [connect(sent) for _ in range(10 * LIMIT)]
        assert (await response(connect(get("/livez")))).endswith("\nok\n")
        # A thread may end a moment after it has given up its slot.
        assert threading.active_count() - before < 3 * LIMIT
        assert "200 OK" not in await response(idle[0])


async def test_probes_beyond_the_limit_wait_and_are_all_answered():
    async with port() as connect:
        # The first ones wait for this loop, so that the others find every slot taken.
        probes = [connect(get("/livez")) for _ in range(5 * LIMIT)]
        for probe in probes:
            assert (await response(probe)).endswith("\nok\n")
