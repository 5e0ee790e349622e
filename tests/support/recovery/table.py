"""Runs many rows at once. The servers use Trio, and asyncio's clients share a second thread."""

import math
import operator
import time
from contextlib import AsyncExitStack
from typing import NamedTuple

import anyio.from_thread
import trio

from tests.support import roles
from tests.support.recovery.clients import TOPIC, Client
from tests.support.recovery.rows import Row
from tests.support.recovery.site import Site
from ztransport.pubsub import publish

_POLL_SECONDS = 0.2
_STREAK_SECONDS = 1.5
"""Service has resumed once all calls of this period have succeeded."""
_DIAL_BYTES = 5_000
"""A row's allowance for handshakes, pings, probes and the opening of lanes and subscriptions."""


class Result(NamedTuple):
    row: Row
    seconds: float
    """From the end of the outage until the client was served; infinite if it never was."""
    failed: tuple[str, ...]
    """The errors of the calls that the outage should only have delayed."""
    bytes_given: int
    """The payloads of the calls that began from the start of the outage to the end of the row."""
    bytes_sent: int
    """What the busier hop has carried towards the broker in that time."""

    @property
    def traffic(self):
        """The bytes sent, as a share of those allowed."""
        return self.bytes_sent / (2 * self.bytes_given + _DIAL_BYTES)

    @property
    def is_met(self):
        return self.seconds <= self.row.bound and not self.failed and self.traffic <= 1

    def __str__(self):
        sent = f"sent {self.bytes_sent:,} bytes for {self.bytes_given:,}"
        served = f"{self.row}: served after {self.seconds:.1f} s"
        return "; ".join([served, sent, *self.failed[:1]])


def run_table(rows, at_once):
    """Return the result of each row. One that misses its bound gets a second run among fewer.

    A stall of the machine can time a call out, whereas a fault of recovery shows each time.
    """
    results = dict(zip(rows, run_once(rows, at_once), strict=True))
    missed = [row for row in rows if not results[row].is_met]
    results.update(zip(missed, run_once(missed, max(1, at_once // 4)), strict=True))
    return list(results.values())


def run_once(rows, at_once):
    """Return the result of each row."""
    results, waiting = {}, iter(rows)

    async def work(portal, number):
        await trio.sleep(0.1 * number)
        for row in waiting:
            results[row] = await _run_row(row, portal)

    async def main(portal):
        async with trio.open_nursery() as nursery:
            for number in range(min(at_once, len(rows))):
                nursery.start_soon(work, portal, number)

    with anyio.from_thread.start_blocking_portal("asyncio") as portal:
        trio.run(main, portal)
    return [results[row] for row in rows]


async def _run_row(row, portal):
    async with AsyncExitStack() as stack:
        await (site := Site(row)).open(stack.enter_async_context)
        client = Client(row, site.addresses)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_run_client, client, row.loop, portal)
            try:
                await _warm_up(client)
                given, before = client.bytes_given, site.bytes_sent()
                seconds = await _measure(row, site, client)
                given = client.bytes_given - given
                sent = max(map(operator.sub, site.bytes_sent(), before))
                ended = [call for call in client.calls if call.ended < math.inf]
            finally:
                client.is_over = True
    queued = [
        one for each in site.queues for one in each.partition(TOPIC.encode(), {}).read(0, 1 << 20)
    ]
    assert len(queued) == len(set(queued)), f"{row}: a message was queued twice"
    return Result(
        row,
        seconds,
        tuple(repr(call.error) for call in ended if _is_fault(row, call)),
        given,
        sent,
    )


async def _run_client(client, loop, portal):
    if loop == "trio":
        await client.run()
    elif loop == "thread":
        await trio.to_thread.run_sync(client.run_blocking, limiter=trio.CapacityLimiter(1))
    else:
        await trio.to_thread.run_sync(portal.call, client.run, limiter=trio.CapacityLimiter(1))


async def _warm_up(client):
    with trio.fail_after(60):
        while not client.is_ready:  # noqa: ASYNC110 - another thread may set it
            await trio.sleep(_POLL_SECONDS)
    await trio.sleep(0.5)


async def _measure(row, site, client):
    await site.suffer_outage()
    back, is_reader = time.monotonic(), "subscriber" in row.client
    if is_reader:
        async with roles.client(site.broker.node.address, "feeder") as broker:
            await publish(broker, TOPIC, b"tea")
    streak = 0 if is_reader else _STREAK_SECONDS
    with trio.move_on_after(row.bound + _STREAK_SECONDS + 2):
        while (served := _served_at(client.calls, back, streak)) is None:  # noqa: ASYNC110
            await trio.sleep(_POLL_SECONDS)
        return served - back
    return math.inf


def _served_at(calls, back, streak):
    """Return the end of the first call of an unbroken run of successes, if that is long enough."""
    first = None
    for call in [one for one in calls if one.ended > back]:
        if call.ended == math.inf:
            break
        first = None if call.error else first or call
        if first and call.began >= max(back, first.began) + streak:
            return first.ended
    return None


def _is_fault(row, call):
    if call.error is None or row.may_fail_calls:
        return False
    # A kill fails the calls that are running.
    return row.outage != "kill" or getattr(call.error, "retry_safe", True)
