"""A mixed cluster of real Zeebe members and ztransport members, with a log of what each sees.

`measure` times how soon each membership change is seen, with two members of Zeebe 8.5.8 (built by
``make interop``), two of ours, and Zeebe's default settings.
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import trio

import ztransport as zt
from tests.support import addresses

BUILT: Final = Path(__file__).parents[2] / "target" / "interop"
CLUSTER: Final = "zeebe-cluster"
JOINED: Final = "All members have joined"
DEFAULTS: Final = zt.ClusterSettings()
JAVA_OPTIONS: Final = (
    "-Xmx256m",
    "-XX:TieredStopAtLevel=1",
    "--enable-native-access=ALL-UNNAMED",
    "-Dstdout.encoding=UTF-8",
)

VICTIM: Final = """
import json, sys, trio, ztransport as zt

async def main(seeds, settings, files):
    chain_and_key = dict(zip(("certificate_chain_path", "private_key_path"), files))
    tls = zt.TLSConfig(**chain_and_key) if files else None
    node = zt.open_node("127.0.0.1:0", cluster="zeebe-cluster", node_id="victim", tls=tls,
                        protocols=("zt/1", "zeebe"))
    settings = zt.ClusterSettings(**json.loads(settings))
    async with node as opened, zt.open_cluster(
        opened, seeds=seeds.split(","), settings=settings, protocol="zeebe"):
        await trio.sleep_forever()

trio.run(main, sys.argv[1], sys.argv[2], sys.argv[3:])
"""


def missing() -> str | None:
    """Return why the Zeebe member cannot run here, or None if it is built."""
    if (BUILT / "java").exists() and (BUILT / "classes" / "ZeebeMember.class").exists():
        return None
    reason = BUILT / "missing"
    return reason.read_text().strip() if reason.exists() else "run make interop to build it"


def free_port() -> int:
    """A port that is free for TCP and for UDP."""
    while True:
        with socket.socket(type=socket.SOCK_DGRAM) as datagrams:
            port = addresses.free_port()
            try:
                datagrams.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port


@dataclass
class Log:
    """The timestamped membership events that one member has seen. Tasks can wait for one."""

    seen: list[tuple[float, dict[str, Any]]] = field(default_factory=list)
    grown: trio.Event = field(default_factory=trio.Event)

    def add(self, event: dict[str, Any]) -> None:
        """Append an event with the current time, and wake the waiting tasks."""
        self.seen.append((time.monotonic(), event))
        self.grown.set()
        self.grown = trio.Event()

    async def wait(self, since: float = 0.0, **wanted: Any) -> tuple[float, dict[str, Any]]:
        """Wait for the first event from ``since`` on with these fields; return its time and it."""
        while True:
            for at, event in self.seen:
                if at >= since and wanted.items() <= event.items():
                    return at, event
            await self.grown.wait()


class RealMember:
    """A Java process that runs Zeebe's own SWIM implementation."""

    def __init__(self, number: int, port: int, contacts: str, errors: Path) -> None:
        self.number, self.port, self.log = number, port, Log()
        self._contacts, self._errors = contacts, errors
        self.process: trio.Process | None = None

    async def start(
        self, nursery: trio.Nursery, settings: zt.ClusterSettings, files: list[str]
    ) -> None:
        """Start the process and wait until it listens."""
        java = (BUILT / "java").read_text().strip()
        times = [
            settings.probe_interval_ms,
            settings.probe_timeout_ms,
            settings.failure_timeout_ms,
            settings.gossip_interval_ms,
            settings.sync_interval_ms,
        ]
        options = [str(self.number), str(self.port), self._contacts, ",".join(map(str, times))]
        classes = f"{BUILT / 'classes'}:{BUILT / 'jars'}/*"
        began = time.monotonic()
        with self._errors.open("wb") as log:
            self.process = await trio.lowlevel.open_process(
                [java, *JAVA_OPTIONS, "-cp", classes, "ZeebeMember", *options, *files],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        nursery.start_soon(self._read, self.process)
        await self.log.wait(began, ready=f"127.0.0.1:{self.port}")

    async def _read(self, process: trio.Process) -> None:
        assert process.stdout is not None
        assert process.stdin is not None
        rest = b""
        try:
            async with process.stdout, process.stdin:
                async for chunk in process.stdout:
                    *lines, rest = (rest + chunk).split(b"\n")
                    for line in lines:
                        self.log.add(json.loads(line))
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()

    async def say(self, *words: object) -> None:
        """Send a command line to the Java process."""
        assert self.process is not None
        assert self.process.stdin is not None
        await self.process.stdin.send_all(" ".join(map(str, words)).encode() + b"\n")

    def kill(self) -> None:
        """End the process with SIGKILL."""
        if self.process is not None:
            self.process.kill()


@dataclass
class MixedCluster:
    """A running cluster of two Zeebe members and one of ours."""

    real: list[RealMember]
    ours: zt.Cluster
    log: Log
    nursery: trio.Nursery
    settings: zt.ClusterSettings
    files: list[str]

    @property
    def contacts(self) -> str:
        """The comma-separated addresses of the Zeebe members."""
        return ",".join(f"127.0.0.1:{member.port}" for member in self.real)

    def start_victim(self) -> subprocess.Popen[bytes]:
        """Start a second ztransport member as a process, which a test can kill."""
        settings = json.dumps({name: getattr(self.settings, name) for name in CHANGED})
        command = [sys.executable, "-c", VICTIM, self.contacts, settings, *self.files]
        return subprocess.Popen(command)


CHANGED: Final = (
    "probe_interval_ms",
    "probe_timeout_ms",
    "failure_timeout_ms",
    "gossip_interval_ms",
    "sync_interval_ms",
)


def as_dict(event: zt.MemberEvent) -> dict[str, Any]:
    """Convert one of our membership events to the dictionary form that Zeebe members print."""
    return {"event": event.kind, "id": event.member.name, "member": event.member}


async def record_events(cluster: zt.Cluster, log: Log) -> None:
    """Copy our member's events into the log."""
    async for event in cluster.events():
        log.add(as_dict(event))


@asynccontextmanager
async def mixed_cluster(
    folder: Path, settings: zt.ClusterSettings, files: list[str], properties: dict[str, str]
) -> AsyncIterator[MixedCluster]:
    """Run a cluster of two Zeebe members and one of ours for the length of the block."""
    ports = [free_port(), free_port()]
    contacts = ",".join(f"127.0.0.1:{port}" for port in ports)
    real = [RealMember(n, port, contacts, folder / f"{n}.log") for n, port in enumerate(ports)]
    tls = None
    if files:
        tls = zt.TLSConfig(certificate_chain_path=files[0], private_key_path=files[1])
    try:
        async with (
            trio.open_nursery() as nursery,
            zt.open_node(
                f"127.0.0.1:{free_port()}",
                cluster=CLUSTER,
                node_id="2",
                tls=tls,
                protocols=("zt/1", "zeebe"),
                drain_timeout=0.0,
            ) as node,
        ):
            async with trio.open_nursery() as starting:
                for member in real:
                    starting.start_soon(member.start, nursery, settings, files)
            joining = zt.open_cluster(
                node,
                seeds=contacts.split(","),
                properties=properties,
                settings=settings,
                protocol="zeebe",
            )
            async with joining as ours:
                log = Log()
                nursery.start_soon(record_events, ours, log)
                yield MixedCluster(real, ours, log, nursery, settings, files)
            nursery.cancel_scope.cancel()
    finally:
        for member in real:
            member.kill()


async def measure(
    folder: Path, files: list[str], report: Callable[[str, str, float], None]
) -> None:
    """Change, kill and restart members; call ``report(change, observer, seconds)`` for each."""
    began = time.monotonic()
    async with mixed_cluster(folder, DEFAULTS, files, {"from": "ours"}) as stage:
        first, second = stage.real
        all_logs = {"real 0": first.log, "real 1": second.log, "ours": stage.log}

        async def seen(what: str, since: float, by: list[str], **wanted: Any) -> None:
            for name in by:
                words = wanted["ours"] if name == "ours" else wanted["real"]
                at, _ = await all_logs[name].wait(since, event=words, id=wanted["id"])
                report(what, name, at - since)

        real, added = ["real 0", "real 1"], {"real": "MEMBER_ADDED", "ours": "joined"}
        removed = {"real": "MEMBER_REMOVED", "ours": "failed"}
        suspected = {"real": "REACHABILITY_CHANGED", "ours": "suspected"}
        opened = time.monotonic()
        for name, number in (("real 0", "1"), ("real 1", "0"), *((n, "2") for n in real)):
            at, _ = await all_logs[name].wait(began, event="MEMBER_ADDED", id=number)
            report(JOINED, name, max(0.0, at - opened))
        for number in ("0", "1"):
            await seen(JOINED, opened, ["ours"], id=number, **added)
        await stage.ours.converged()
        report("The views agree", "ours", time.monotonic() - opened)

        changed = {"real": "METADATA_CHANGED", "ours": "updated"}
        since = time.monotonic()
        stage.ours.update_properties({"from": "ours", "changed": "1"})
        await seen("A ztransport member changes a property", since, real, id="2", **changed)
        since = time.monotonic()
        await first.say("broker", 2)
        await seen("A Zeebe member changes its term", since, ["real 1", "ours"], id="0", **changed)

        since = time.monotonic()
        second.kill()
        await seen(
            "A killed Zeebe member is suspected", since, ["real 0", "ours"], id="1", **suspected
        )
        await seen("A killed Zeebe member is removed", since, ["real 0", "ours"], id="1", **removed)
        await second.start(stage.nursery, DEFAULTS, files)
        since = second.log.seen[-1][0]
        await seen("A restarted Zeebe member is back", since, ["real 0", "ours"], id="1", **added)
        await second.log.wait(since, event="MEMBER_ADDED", id="2")

        victim = stage.start_victim()
        try:
            for log in all_logs.values():
                await log.wait(id="victim")
            since = time.monotonic()
            victim.kill()
            by = [*real, "ours"]
            await seen(
                "A killed ztransport member is suspected", since, by, id="victim", **suspected
            )
            await seen("A killed ztransport member is removed", since, by, id="victim", **removed)
        finally:
            victim.kill()
            victim.wait()
        since = time.monotonic()
        await stage.ours.leave()
        report("`leave()` returns", "ours", time.monotonic() - since)
        await seen("A ztransport member leaves gracefully", since, real, id="2", **removed)
