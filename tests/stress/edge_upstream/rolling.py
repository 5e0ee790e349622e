"""Graceful rolling restarts of two upstreams under load: grpc-java, and etcd with a watch."""

from __future__ import annotations

import asyncio
import itertools
import json
import queue
import subprocess
import threading
from collections import Counter
from pathlib import Path

import grpc

from tests.stress.edge_upstream.stage import SECONDS_MAX, Stage
from tests.support.addresses import free_port
from tests.support.tools import built
from ztransport.edge import zeebe

CALLERS = 32
METHODS = (f"/{zeebe.SERVICE}/CreateProcessInstance", "/shop.Orders/Place")
"""The edge forwards the first as a unary call, and the second as a stream."""
CONNECTION_AGE_SECONDS = 1
PAUSE_SECONDS = 2
"""The least time between two restarts, in which connections reach their maximum age."""


async def _load(address: str, restart, rounds: int) -> dict[bytes, str]:
    """Call the edge while the upstreams restart. Return each call's outcome by its request."""
    ends, keys, is_over = {}, itertools.count(1), asyncio.Event()

    async def call(method):
        while not is_over.is_set():
            request = zeebe.CreateProcessInstanceRequest(processDefinitionKey=next(keys))
            message = request.SerializeToString()
            try:
                ends[message] = "OK" if await method(message, timeout=20) == message else "WRONG"
            except grpc.RpcError as error:
                ends[message] = f"{error.code().name}: {error.details()}"

    async with grpc.aio.insecure_channel(address) as channel, asyncio.TaskGroup() as tasks:
        try:
            for number in range(CALLERS):
                tasks.create_task(call(channel.unary_unary(METHODS[number % 2])))
            for number in range(rounds):
                await asyncio.sleep(PAUSE_SECONDS)
                await asyncio.to_thread(restart, number % 2)
        finally:
            is_over.set()
    return ends


def with_java(folder: Path, rounds: int) -> tuple[str, list[str]]:
    """Restart two grpc-java servers, which also send GOAWAY on each connection after a second.

    Returns a report, and a list of the violated guarantees.
    """
    ports, servers = [free_port(), free_port()], {}

    def restart(number: int) -> None:
        if number in servers:
            stage.wait_for_upstreams()
            servers[number].terminate()
            servers[number].wait()
        servers[number] = stage.java(ports[number], "calls", CONNECTION_AGE_SECONDS)
        assert servers[number].stdout.readline()

    with Stage(folder) as stage:
        restart(0), restart(1)
        _, edge = stage.edge("--plaintext", *(f"--upstream=127.0.0.1:{port}" for port in ports))
        ends = asyncio.run(_load(edge["address"], restart, rounds))
    seen = Counter(map(bytes.fromhex, (folder / "calls").read_text().split()))
    counts = {
        "calls that failed": sum(end != "OK" for end in ends.values()),
        "calls forwarded twice": sum(count > 1 for count in seen.values()),
        "calls that no upstream saw": len(ends.keys() - seen.keys()),
    }
    report = [f"{rounds} restarts; calls: {dict(Counter(ends.values()))}"]
    report += [f"{name}: {count}" for name, count in counts.items()]
    return "\n".join(report), [name for name, count in counts.items() if count]


class Etcd:
    """An etcd cluster of three. The third member never restarts, and receives the test's writes."""

    def __init__(self, stage: Stage) -> None:
        self._stage, self._programs = stage, built("etcd") / "usr/bin"
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self._peers = [f"http://127.0.0.1:{free_port()}" for _ in range(3)]
        self._members = [self._start(number) for number in range(3)]
        for address in self.addresses:
            self._run(address, "get", "tea")

    def _start(self, number: int) -> subprocess.Popen:
        url, peer = f"http://{self.addresses[number]}", self._peers[number]
        cluster = ",".join(f"m{at}={each}" for at, each in enumerate(self._peers))
        return self._stage.start(
            "etcd",
            *(self._programs / "etcd", f"--name=m{number}", f"--initial-cluster={cluster}"),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            "--pre-vote",  # keeps a restarted member from deposing the leader
        )

    def etcdctl(self, address: str) -> tuple[object, ...]:
        timeouts = "--command-timeout=30s", "--dial-timeout=30s"
        return self._programs / "etcdctl", f"--endpoints={address}", *timeouts

    def _run(self, address: str, *arguments: str) -> bytes:
        return subprocess.check_output((*self.etcdctl(address), *arguments), timeout=SECONDS_MAX)

    def restart(self, number: int) -> None:
        """Make the third member the leader, and restart another.

        A leader that stops causes an election, and etcdctl gives up a watch that it resumes then.
        """
        third = json.loads(self._run(self.addresses[2], "get", "tea", "--write-out=json"))
        self._run(",".join(self.addresses), "move-leader", f"{third['header']['member_id']:x}")
        self._members[number].terminate()
        self._members[number].wait()
        self._members[number] = self._start(number)
        self._run(self.addresses[number], "get", "tea")

    def put(self, value: str) -> None:
        self._run(self.addresses[2], "put", "tea", value)


def with_etcd(folder: Path, rounds: int) -> tuple[str, list[str]]:
    """Restart two etcd members and then the edge, while one watch must see every write.

    Returns a report, and a list of the violated guarantees.
    """
    with Stage(folder) as stage:
        etcd, address = Etcd(stage), f"127.0.0.1:{free_port()}"
        options = ["--plaintext", f"--listen={address}", "--drain-timeout=1"]
        options += [f"--upstream={each}" for each in etcd.addresses[:2]]
        edge, _ = stage.edge(*options)
        watch = stage.start("server", *etcd.etcdctl(address), "watch", "--rev=1", "tea")
        lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=lambda: [*map(lines.put, watch.stdout), lines.put("")]).start()
        for step in ["start", *range(rounds), "edge"]:
            if step == "edge":
                edge.terminate()
                edge.wait()
                stage.edge(*options)
            elif step != "start":
                etcd.restart(step % 2)
            etcd.put(f"{step}")
            for expected in ("PUT\n", "tea\n", f"{step}\n"):
                if (line := lines.get(timeout=SECONDS_MAX)) != expected:
                    errors = (folder / "server.log").read_text()
                    return "", [f"after restart {step}, the watch printed {line!r} and {errors!r}"]
        watch.terminate()
        watch.wait()
    return f"one watch saw each change once, over {rounds} restarts of etcd and one of the edge", []
