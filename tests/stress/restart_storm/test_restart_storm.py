"""Thousands of TLS clients that redial a restarted server all at once get back in promptly.

The baseline is their first connection, which they make a hundred at a time.
"""

import asyncio
import logging
import time
from contextlib import ExitStack
from pathlib import Path

import pytest

import ztransport as zt
from tests.support import children

RATIO_MAX = 1.5
AT_ONCE = 100
GIVE_UP_SECONDS = 60


def open_node(address, folder):
    files = {"certificate_chain_path": "n.chain.pem", "private_key_path": "n.key.pem"}
    tls = zt.TLSConfig(**{name: Path(folder, file) for name, file in files.items()})
    return zt.open_node(address, cluster="storm", node_id="n", tls=tls, drain_timeout=0)


def serve(pipe, address, folder):
    logging.disable()

    async def main():
        async with open_node(address, folder) as node:
            pipe.send(node.address)
            await asyncio.to_thread(pipe.recv)

    asyncio.run(main())


async def measure(count, folder, servers, checks):
    def start_server(address):
        return asyncio.to_thread(children.start, servers, serve, address, folder)

    async def connect(first):
        for number in range(first, count, AT_ONCE):
            await node.connect(address, pool=str(number), wait=GIVE_UP_SECONDS)

    async with open_node(None, folder) as node:
        server, _, address = await start_server("127.0.0.1:0")
        began = time.monotonic()
        await asyncio.gather(*map(connect, range(AT_ONCE)))
        orderly, peers, first_dials = time.monotonic() - began, node.peers, dials(node)
        checks.note(f"orderly start: {count} clients in {orderly:.1f} s, {first_dials} dials")

        server.kill()
        while node.peers:
            await node.peers_changed()
        await start_server(address)
        began = time.monotonic()
        end = began + GIVE_UP_SECONDS
        while len(node.peers) < count and time.monotonic() < end:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        back, restart = len(node.peers), time.monotonic() - began
        attempts = sum(peer.statistics().redials for peer in peers)
        checks.note(f"restart: {dials(node) - first_dials} dials, {attempts} with refused ones")
    checks.exactly("clients that are back", back, count)
    checks.at_most("time until they were back", restart, RATIO_MAX * orderly, "s")


def dials(node):
    return node.statistics().dialled


@pytest.mark.usefixtures("many_descriptors", "without_logging")
def test_after_a_server_restart_all_clients_reconnect_nearly_as_fast_as_at_first(
    authority, tmp_path, checks, scale
):
    authority.issue(["127.0.0.1"]).write(tmp_path, "n")
    with ExitStack() as servers:
        asyncio.run(measure(scale(200, 10_000), tmp_path, servers, checks))
