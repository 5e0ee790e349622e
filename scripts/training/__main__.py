"""Runs the whole load; with arguments, is its server."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

import trio

from scripts.training import blocking, client, membership, server, topics
from scripts.training.load import Loop, settings
from ztransport import certs


def train(folder: Path, name: str, security: str) -> None:
    """Run a server in another process, and offer it the load."""
    command = [sys.executable, "-m", "scripts.training", str(folder), name, security]
    loop, options = Loop(name), settings(folder, "client", security)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            address = process.stdout.readline().strip()
            loop.run(partial(client.drive, loop, options, address))
            if loop.is_trio:
                loop.run(partial(topics.drive, loop, options, address))
            blocking.drive(options, address, has_broker=loop.is_trio)
            if process.wait(60):
                raise SystemExit("the server of the training load has failed")
        finally:
            process.kill()


def main() -> None:
    """Train under both event loops."""
    if sys.argv[1:]:
        folder, name, security = sys.argv[1:]
        loop = Loop(name)
        loop.run(partial(server.serve, loop, settings(Path(folder), "server", security)))
        return
    membership.use_codec()
    trio.run(membership.run_cluster)
    with tempfile.TemporaryDirectory() as folder:
        authority = certs.create_authority("training")
        authority.write(Path(folder))
        authority.issue(["127.0.0.1"]).write(Path(folder), "node")
        for name, security in (("trio", "tls"), ("asyncio", "tls"), ("asyncio", "plain")):
            train(Path(folder), name, security)


if __name__ == "__main__":
    main()
