"""A row's client, on either event loop or in a thread, and the record of its calls."""

import itertools
import math
import time
from contextlib import suppress
from dataclasses import dataclass

import anyio

import ztransport as zt
import ztransport.sync
from tests.support import roles
from tests.support.recovery.rows import GAPS, LIMITS
from tests.support.recovery.site import ECHO
from ztransport.pubsub import publish, subscribe

TOPIC = "orders"

_SETTINGS = {
    "cluster": roles.CLUSTER,
    "node_id": "shop",
    "tls": None,
    "limits": LIMITS,
    "drain_timeout": 0,
}
_GAP_SECONDS = 0.1
_IMPATIENCE_SECONDS = 0.02
_PAYLOAD_BYTES = 1_000
"""Large enough that headers do not decide a row's traffic."""


@dataclass
class Call:
    """A call with the row's timeout, or a message that a subscriber has read."""

    began: float
    ended: float = math.inf
    error: Exception | None = None


class Client:
    """Keeps calling or reading until `is_over`. Other threads may read its fields."""

    def __init__(self, row, addresses):
        self._row, self._addresses, self._numbers = row, addresses, itertools.count()
        self.calls: list[Call] = []
        self.bytes_given = 0
        self.is_ready = self.is_over = False

    async def run(self):
        row = self._row
        async with zt.open_node(None, idle="sleep", **_SETTINGS) as node:
            if "group" in row.client:
                opening = zt.open_group(node, self._addresses)
            else:
                protocol = "grpc" if row.client in {"grpc", "edge"} else "zt/1"
                opening = await node.connect(self._addresses[0], protocol=protocol, wait=30)
            async with opening as server, anyio.create_task_group() as tasks:
                use = self._keep_reading if "subscriber" in row.client else self._keep_calling
                tasks.start_soon(use, server)
                while not self.is_over:  # noqa: ASYNC110 - another thread sets it
                    await anyio.sleep(0.5)
                tasks.cancel_scope.cancel()

    def run_blocking(self):
        with ztransport.sync.open_node(None, **_SETTINGS) as node:
            peer = node.connect(self._addresses[0], wait=30)
            self.is_ready = True
            while not self.is_over:
                self.calls.append(call := Call(time.monotonic()))
                try:
                    peer.request(ECHO, self._payload(), timeout=self._row.timeout)
                except zt.Error as error:
                    call.error = error
                call.ended = time.monotonic()
                time.sleep(_GAP_SECONDS)

    async def _keep_reading(self, server):
        row = self._row
        partition = "all" if "topic" in row.client else 0
        patience = _IMPATIENCE_SECONDS if row.habit == "polling" else row.timeout
        # The broker is in memory, so its restart can lose messages. Any other loss must raise.
        broker_restarts = row.target != "gateway" and row.outage in {"restart", "kill"}
        on_gap = (lambda _: None) if broker_restarts else None
        async with subscribe(server, TOPIC, partition=partition, on_gap=on_gap) as messages:
            self.is_ready = True
            while True:
                with anyio.move_on_after(patience):
                    await anext(messages)
                    messages.acknowledge()
                    self.calls.append(Call(now := time.monotonic(), now))
                await anyio.sleep(_GAP_SECONDS)

    async def _keep_calling(self, server):
        row = self._row
        is_steady = "steady" in row.habit
        gap = GAPS[row.round_trip_ms] if is_steady and "publisher" in row.client else _GAP_SECONDS
        await self._send(server, timeout=30)
        self.is_ready = True
        async with anyio.create_task_group() as tasks:
            for step in itertools.count():
                if not is_steady:
                    await self._call(server)
                elif "impatient" not in row.habit or step % 5 == 0:
                    tasks.start_soon(self._call, server)
                await anyio.sleep(gap / 2)
                if "impatient" in row.habit:
                    tasks.start_soon(self._call_impatiently, server)
                await anyio.sleep(gap / 2)

    async def _call(self, server):
        self.calls.append(call := Call(time.monotonic()))
        try:
            if "cancel" in self._row.habit:
                with anyio.fail_after(self._row.timeout):
                    await self._send(server, timeout=30)
            else:
                await self._send(server, timeout=self._row.timeout)
        except (zt.Error, TimeoutError) as error:
            call.error = error.with_traceback(None)
        call.ended = time.monotonic()

    async def _call_impatiently(self, server):
        patience = max(_IMPATIENCE_SECONDS, self._row.round_trip_ms / 1_200)
        with anyio.move_on_after(patience), suppress(zt.Error):
            await self._send(server, timeout=30)

    def _payload(self):
        self.bytes_given += _PAYLOAD_BYTES
        return (b"%d" % next(self._numbers)).ljust(_PAYLOAD_BYTES)

    async def _send(self, server, timeout):
        payload = self._payload()
        if "publisher" in self._row.client:
            await publish(server, TOPIC, payload, timeout=timeout)
        else:
            assert await server.request(ECHO, payload, timeout=timeout) == payload
