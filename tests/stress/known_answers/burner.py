"""An echo broker that wastes a known CPU time per request, for the benchmark to detect.

The environment variable BURN_NS gives the time. Only the variant "burned" wastes it, so the others
differ in nothing else. It is spent every few milliseconds, outside the handler. Spent inside, it
would delay replies so that they arrive in batches, which saves the load generator about as much CPU
time as was wasted.
"""

from __future__ import annotations

import argparse
import os
import time

import trio

import ztransport as zt
from ztransport import serving
from ztransport.broker import open_broker
from ztransport.topics import Topics

__all__ = ["VARIABLE", "Burner", "main"]

VARIABLE = "BURN_NS"
VARIANT = "burned"
PERIOD_S = 0.005


class Burner:
    """An echo handler that counts its requests, and later spins for ``ns`` for each of them."""

    def __init__(self, ns: float) -> None:
        self._ns = ns
        self._count = 0

    def __call__(self, message: zt.Message) -> bytes:
        self._count += 1
        return message.payload

    def burn(self) -> None:
        """Spin for the CPU time that the requests since the last call have accrued."""
        end = time.thread_time_ns() + int(self._count * self._ns)
        self._count = 0
        while time.thread_time_ns() < end:
            pass

    async def burn_steadily(self) -> None:
        """Call `burn` every few milliseconds until cancelled."""
        while True:
            await trio.sleep(PERIOD_S)
            self.burn()


async def _serve(arguments: argparse.Namespace) -> None:
    burner = Burner(float(os.environ[VARIABLE]) if os.environ["BENCH_VARIANT"] == VARIANT else 0.0)
    async with (
        serving.tasks() as tasks,
        open_broker(
            arguments.listen,
            cluster=arguments.cluster,
            node_id=arguments.node_id,
            tls=serving.tls_of(arguments),
            topics=Topics(None),
        ) as broker,
    ):
        broker.node.handle("echo", burner)
        tasks.start_soon(burner.burn_steadily)
        await serving.ended(broker.node.address, with_stdin=arguments.end_with_stdin)
        tasks.cancel_scope.cancel()


def main() -> None:
    """Run the CPU-wasting broker with the command-line options of a normal broker."""
    serving.run(_serve, serving.options("burner", "Answer requests, and burn."), None)


if __name__ == "__main__":
    main()
