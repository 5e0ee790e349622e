"""Restarts two grpcio upstreams alternately under load, by SIGTERM and by SIGKILL."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections import Counter
from pathlib import Path

import grpc
import psutil

from tests.stress.edge_upstream.stage import Stage
from tests.support.checks import Checks
from ztransport.edge import zeebe

RULES = '[[allow]]\ncallers = "deployer"\ncalls = ["CreateProcessInstance", "StreamActivatedJobs"]'
CALLERS, STREAMS = 32, 20
CREATE = "CreateProcessInstance"
GROWTH_MIB_MAX = 3


class Load:
    """The load on the edge: job streams, and unary calls with unique keys to be echoed."""

    def __init__(self, channel: grpc.aio.Channel, authorization: str) -> None:
        self.channel, self.headers = channel, (("authorization", authorization),)
        self.keys = itertools.count(1)
        self.ends: dict[int, str] = {}
        self.stream_ends: Counter[str] = Counter()

    async def call(self) -> None:
        method = self.channel.unary_unary(f"/{zeebe.SERVICE}/{CREATE}")
        for key in self.keys:
            request = zeebe.CreateProcessInstanceRequest(processDefinitionKey=key)
            try:
                reply = await method(request.SerializeToString(), metadata=self.headers, timeout=20)
            except grpc.RpcError as error:
                is_own = error.details().startswith(("upstream ", "no upstream"))
                self.ends[key] = error.code().name + ("" if is_own else " from the upstream")
            else:
                echoed = zeebe.CreateProcessInstanceResponse.FromString(reply).processDefinitionKey
                self.ends[key] = "OK" if echoed == key else "WRONG"

    async def stream(self) -> None:
        request = zeebe.StreamActivatedJobsRequest(type="pay").SerializeToString()
        while True:
            call = self.channel.unary_stream(f"/{zeebe.STREAM}")(request, metadata=self.headers)
            self.stream_ends[(await call.code()).name] += 1
            await asyncio.sleep(0.1)


async def _roll(stage: Stage, rounds: int) -> tuple[Load, list[float]]:
    gateways = [stage.gateway(), stage.gateway()]
    process, edge = stage.secured_edge(*(address for _, address in gateways), rules=RULES)
    credentials = grpc.ssl_channel_credentials(stage.authority.certificate_pem)
    memory = []
    async with grpc.aio.secure_channel(edge["address"], credentials) as channel:
        load = Load(channel, stage.authorization(edge["token_url"]))
        work = [load.call] * CALLERS + [load.stream] * STREAMS
        tasks = [asyncio.create_task(one()) for one in work]
        for number in range(rounds):
            await asyncio.sleep(1.5)
            await asyncio.to_thread(stage.wait_for_upstreams)
            memory.append(psutil.Process(process.pid).memory_info().rss / 2**20)
            old, address = gateways[number % 2]
            old.send_signal(signal.SIGKILL if number % 4 > 1 else signal.SIGTERM)
            await asyncio.to_thread(old.wait)
            gateways[number % 2] = await asyncio.to_thread(stage.gateway, address)
        for task in tasks:
            task.cancel()
    process.terminate()
    await asyncio.to_thread(process.wait)
    return load, memory


def run(folder: Path, rounds: int, checks: Checks) -> None:
    """Restart the upstreams under load, and check each call's fate and the edge's memory."""
    with Stage(folder) as stage:
        load, memory = asyncio.run(_roll(stage, rounds))
        verified = stage.run("audit", "verify", "audit", "--key", "audit.key").strip()
        calls, lines = stage.gateway_calls(), stage.audit_lines()
    seen = {key: count for (name, key), count in calls.items() if name == CREATE}
    started = [line for line in lines if line["result"] == "STARTED"]
    audited = {int(line["key"]) for line in started if line["operation"] == CREATE}
    streams = sum(line["operation"] == "StreamActivatedJobs" for line in started)
    warm = memory[len(memory) // 4 :]
    counts = {
        "wrong replies": sum(end == "WRONG" for end in load.ends.values()),
        "calls forwarded twice": sum(count > 1 for count in seen.values()),
        "calls without an audit line": len(seen.keys() - audited)
        + max(0, calls["StreamActivatedJobs", 0] - streams),
        "calls that the edge called UNAVAILABLE and an upstream saw": sum(
            load.ends.get(key) == "UNAVAILABLE" for key in seen
        ),
    }
    checks.note(f"{rounds} restarts; calls: {dict(Counter(load.ends.values()))}")
    checks.note(f"job streams: {dict(load.stream_ends)}")
    checks.note(f"audit log {verified}")
    for name, count in counts.items():
        checks.exactly(name, count, 0)
    checks.at_most("growth of the edge's memory", warm[-1] - warm[0], GROWTH_MIB_MAX, "MiB")
