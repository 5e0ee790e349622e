"""The table of outages for `publish` through a group: two real gateways in front of one broker.

The publisher has its own thread, so that it can be busy without stopping the servers. Outages and
delays are measured in the steps of its load, which stretch on a busy machine as the calls do.
"""

import asyncio
import itertools
import math
import time
from contextlib import AsyncExitStack
from typing import NamedTuple

import pytest
import trio

import ztransport as zt
from tests.support import broker_parts, roles
from tests.support.links import linked
from tests.support.waiting import until
from ztransport.pubsub import publish
from ztransport.topics import Topics

LIMITS = zt.Limits(liveness_timeout_ms=3_600_000, redial_base_ms=2, redial_cap_ms=20)
SECONDS = 3.0
PAUSE_SECONDS = 1.2
LATE_SECONDS = 2.0
TIMEOUT_SECONDS = 20.0


class Load(NamedTuple):
    """Starts ``calls`` in each step, after it has slept or blocked its loop for ``seconds``."""

    calls: int
    seconds: float
    is_busy: bool = False


LOADS = {"steady": Load(1, 0.01), "bursts": Load(1_200, 0.5), "busy": Load(50, 0.12, True)}


class Result(NamedTuple):
    """Numbers of calls."""

    lost: int = 0
    """Failed, or stuck on the bad path for as long as its outage lasts."""
    late: int = 0
    """Sent through the far gateway, or confirmed only after `LATE_SECONDS`."""
    overtaken: int = 0
    """Confirmed, but queued behind the next confirmed one."""


class Site:
    """Each gateway has a link in front of it, and one behind. Its own outages strike the first."""

    async def open(self, enter):
        self.topics, self._stop = Topics(None), trio.Event()
        self.backs, self.fronts = [await enter(linked()) for _ in range(2)], []
        self.nursery = await enter(trio.open_nursery())
        await self.nursery.start(self._serve)
        for back in self.backs:
            gateway = await enter(roles.gateway(back.address, limits=LIMITS, drain_timeout=0))
            self._last_gateway = gateway
            self.fronts.append(await enter(linked(gateway.node.address)))

    async def _serve(self, task_status=trio.TASK_STATUS_IGNORED):
        self._stop = stop = trio.Event()
        async with roles.broker(self.topics, limits=LIMITS) as broker:
            for back in self.backs:
                back.server = broker.node.address
            self._broker = broker
            task_status.started()
            await stop.wait()
        for back in self.backs:
            back.server = back.server if stop is not self._stop else None

    def begin(self, outage):  # noqa: C901 - a flat table
        match outage:
            case "dead":
                self.fronts[0].cut()
            case "frozen":
                self.fronts[0].stall()
            case "far":
                self.fronts[0].delay = 0.1
            case "cut off":
                self.backs[0].cut()
            case "dropping":
                self.backs[0].stall()
            case "paused broker":
                self.backs[0].stall()
                self.backs[1].stall()
            case "restarted broker":
                self._stop.set()
            case "old":  # The other gateway answers probes by itself, as in 0.8.0.
                self._last_gateway.node._handle("zt/probe", lambda _: b"", False)
            case "failing":  # The other gateway still passes probes.
                self._last_gateway.node.handle("publish", lambda _: 1 / 0)
            case "slow handler":
                self._broker.node.handle("publish", self._reply_slowly)

    async def _reply_slowly(self, message):
        offset = broker_parts.serve_publish(self._broker, message)
        await trio.sleep(PAUSE_SECONDS)
        return offset

    def resume_broker(self, outage):
        if "paused broker" in outage:
            for back in self.backs:
                back.restore()
        elif outage == "restarted broker":
            self.nursery.start_soon(self._serve)

    def close(self):
        for link in (*self.fronts, *self.backs):
            link.cut()
        self._stop.set()


async def apply(load, outage, site, group):
    """Publish beside an outage. A broker's ends after a pause, and a gateway's never."""

    async def send(number, began):
        offsets[number] = await publish(group, "t", b"%d" % number, timeout=TIMEOUT_SECONDS)
        delays.append((step - began) * load.seconds)

    def first_gateway():
        return group.statistics()[site.fronts[0].address]

    def have_ended():
        stuck = first_gateway().calls_in_flight if outage in {"frozen", "dropping"} else 0
        return sum(not call.done() for call in calls) <= stuck

    calls, offsets, delays, before = [], {}, [], first_gateway().calls
    for part in outage.split(", "):
        trio.from_thread.run_sync(site.begin, part)
    for step in range(round(SECONDS / load.seconds)):
        if step == math.ceil(PAUSE_SECONDS / load.seconds):
            trio.from_thread.run_sync(site.resume_broker, outage)
        for _ in range(load.calls):
            calls.append(asyncio.create_task(send(len(calls), step)))
        await asyncio.sleep(0 if load.is_busy else load.seconds)
        time.sleep(load.seconds if load.is_busy else 0)  # noqa: ASYNC251
    await until(have_ended)
    for call in calls:
        call.cancel()
    errors = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(one, zt.Error | asyncio.CancelledError | None) for one in errors)
    far = first_gateway().calls - before if "far" in outage else 0
    return Result(
        lost=len(calls) - len(offsets),
        late=far + sum(delay > LATE_SECONDS for delay in delays),
        overtaken=sum(offsets[a] > offsets[b] for a, b in itertools.pairwise(sorted(offsets))),
    )


async def measure(load, outage):
    async def publisher():
        settings = {"cluster": roles.CLUSTER, "node_id": "shop", "tls": None, "drain_timeout": 0}
        async with zt.open_node(None, limits=LIMITS, **settings) as node:
            group = await zt.open_group(node, [front.address for front in site.fronts])
            await until(lambda: len(group.peers) == 2)
            # The lane is then open at both gateways, and the first has the next turn.
            while group.statistics()[site.fronts[1].address].calls < 2:
                await publish(group, "warm-up", b"")
            return await apply(LOADS[load], outage, site, group)

    async with AsyncExitStack() as stack:
        await (site := Site()).open(stack.enter_async_context)
        stack.callback(site.close)
        result = await trio.to_thread.run_sync(asyncio.run, publisher())
    queued = site.topics.partition(b"t", {}).read(0, 1 << 20)
    assert len(queued) == len(set(queued))
    return result


# The calls that begin before a failure can be noticed are lost, which are about one step's. A busy
# loop needs several of its long iterations for each decision, so its first calls may all be late.
BOUNDS = {
    **{(outage, load): Result() for outage in ("none", "paused broker") for load in LOADS},
    ("dead", "steady"): Result(lost=5),
    ("dead", "bursts"): Result(lost=1_024),
    ("dead", "busy"): Result(lost=60),
    ("cut off", "steady"): Result(lost=5),
    ("cut off", "bursts"): Result(lost=1_024),
    ("cut off", "busy"): Result(lost=60),
    ("frozen", "steady"): Result(lost=8),
    ("frozen", "bursts"): Result(lost=1_300),
    ("frozen", "busy"): Result(lost=60, late=250),
    ("dropping", "steady"): Result(lost=8),
    ("dropping", "bursts"): Result(lost=1_300),
    ("dropping", "busy"): Result(lost=60, late=math.inf),
    ("far", "steady"): Result(late=40),
    ("far", "bursts"): Result(late=3_700),
    ("far", "busy"): Result(late=200),
    ("restarted broker", "steady"): Result(),
    ("restarted broker", "bursts"): Result(),
    ("restarted broker", "busy"): Result(late=math.inf),
    # The calls of the pause, and of the second that may pass until the paths are compared again.
    ("far, paused broker", "steady"): Result(late=220),
    # The calls that have waited for the far gateway's last replies move together.
    ("far, failing", "steady"): Result(lost=30, late=math.inf),
    ("old, paused broker", "steady"): Result(),
    ("slow handler", "steady"): Result(),
}


@pytest.mark.slow
@pytest.mark.sample("dead-busy", "frozen-bursts", "restarted broker-steady", "dropping-steady")
@pytest.mark.parametrize(("outage", "load"), BOUNDS)
async def test_an_outage_costs_no_more_than_its_bound(outage, load):
    bound, results = BOUNDS[outage, load], []
    # A stall of the machine can delay a decision, so the best run counts. None may break the order.
    for _ in range(3):
        results.append(result := await measure(load, outage))
        assert result.overtaken == 0
        assert bound.lost or result.lost == 0
        if result.lost <= bound.lost and result.late <= bound.late:
            return
    pytest.fail(f"{results} exceed {bound}")
