"""Compare a crowd's return after a server's restart with its orderly start.

``python -m tests.restart_storm``: the TLS clients first connect a few at a time. Then the server is
killed and started again, and all redial at once.
"""

import argparse
import asyncio
import logging
import resource
import sys
import tempfile
import time
from contextlib import asynccontextmanager
from pathlib import Path

import ztransport as zt
from ztransport import certs

RATIO_MAX = 1.5
AT_ONCE = 100
GIVE_UP_SECONDS = 60


def open_node(address, folder):
    files = {"certificate_chain_path": "n.chain.pem", "private_key_path": "n.key.pem"}
    tls = zt.TLSConfig(**{name: Path(folder, file) for name, file in files.items()})
    return zt.open_node(address, cluster="storm", node_id="n", tls=tls, drain_timeout=0)


async def serve(address, folder):
    async with open_node(address, folder) as node:
        print(node.address, flush=True)
        await asyncio.to_thread(sys.stdin.read)


@asynccontextmanager
async def server(address, folder):
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    command = sys.executable, __file__, "--serve", address, folder
    process = await asyncio.create_subprocess_exec(*command, **pipes)
    try:
        yield (await process.stdout.readline()).decode().strip()
    finally:
        process.kill()
        await process.wait()


async def measure(count, folder):
    async def connect(first):
        for number in range(first, count, AT_ONCE):
            await node.connect(address, pool=str(number), wait=GIVE_UP_SECONDS)

    async with open_node(None, folder) as node:
        async with server("127.0.0.1:0", folder) as address:
            began = time.monotonic()
            await asyncio.gather(*map(connect, range(AT_ONCE)))
            orderly, peers, first_dials = time.monotonic() - began, node.peers, dials(node)
        while node.peers:
            await node.peers_changed()
        async with server(address, folder):
            began = time.monotonic()
            end = began + GIVE_UP_SECONDS
            while len(node.peers) < count and time.monotonic() < end:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            back, restart = len(node.peers), time.monotonic() - began
            attempts = sum(peer.statistics().redials for peer in peers)
            print(f"orderly start: {count} clients in {orderly:.1f} s, {first_dials} dials")
            print(
                f"restart: {back} back in {restart:.1f} s ({restart / orderly:.2f} times),"
                f" {dials(node) - first_dials} dials; {attempts} with those that were refused"
            )
    return back < count or restart > RATIO_MAX * orderly


def dials(node):
    return node.statistics().dialled


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", type=int, default=10_000, help="default: 10,000")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    logging.disable()
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    if options.serve:
        return asyncio.run(serve(*options.serve))
    with tempfile.TemporaryDirectory() as folder:
        certs.create_authority("storm").issue(["127.0.0.1"]).write(Path(folder), "n")
        return asyncio.run(measure(options.clients, folder))


if __name__ == "__main__":
    sys.exit(main())
