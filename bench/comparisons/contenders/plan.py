"""The transports to compare (contenders), and the configurations (cells) to measure them in."""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from importlib import metadata
from itertools import chain
from pathlib import Path

from comparisons.contenders import protocol as works
from comparisons.contenders.processes import (
    CROSS,
    PLAIN,
    SAFE,
    SAME,
    SLEEP,
    SPIN,
    TLS,
    Cell,
    variables_of,
)
from comparisons.contenders.rounds import Scene


@dataclass(frozen=True, slots=True)
class Entry:
    """A transport to compare: its title, supported workloads, and required package and program."""

    title: str
    works: frozenset[str]
    package: str | None = None
    program: str | None = None
    helpers: tuple[str, ...] = ()
    """Further packages that it needs."""


FRAMED = frozenset(works.WORKS)
COMMON = frozenset({works.PING, works.CALLS, works.EACH, works.BULK_64K, works.BULK_1M})
ON_PROTOCOL = FRAMED | COMMON | {works.ITERATED, *works.WAITING, *works.WAKING}
ECHOES = frozenset(works.ECHOES)
BLOCKING_ONLY = frozenset({*works.WITH_REPLICAS, *works.BLOCKING_PUBSUB, *works.BLOCKING_STREAMS})
AWAITED = frozenset(works.ALL_WORKS) - {*works.NATS_ONLY, *BLOCKING_ONLY, *works.DATAGRAMS}
TRIO_ONLY = frozenset({works.FANOUT, works.KEEPALIVE, *works.PUBLISHING})
TRIO = "zt-trio"
ASYNCIO = "zt-asyncio"
UVLOOP = "zt-uvloop"
SYNC = "zt-sync"
CODEC = "zt-codec"
MSGSPEC = "msgspec"
PICOWS = "picows"
ZMQ = "pyzmq"
NATS = "nats"
SSL = "ssl"
ASYNCIO_SSL = "asyncio-ssl"
TRIO_SSL = "trio-ssl"
GRPC_SYNC = "grpc-sync"
AIOFASTNET = "aiofastnet"
TRIO_TASKS = "trio-tasks"
RPC = "aiofastnet-rpc"
UVICORN, AIOHTTP = HTTP = ("uvicorn", "aiohttp")
_OVER_HTTP = frozenset({*works.AGAINST_HTTP, works.WAKE_ASYNC, works.WAKE_TIMER})
_IN_SAFE_MODE = frozenset({*works.IN_BATCHES, works.WAKE_ASYNC, works.ASYNC})

OURS = {
    UVLOOP: Entry("**ztransport** on uvloop", AWAITED - TRIO_ONLY - ECHOES),
    ASYNCIO: Entry("**ztransport** on asyncio", AWAITED - TRIO_ONLY),
    TRIO: Entry("**ztransport** on Trio", AWAITED),
    SYNC: Entry("**ztransport.sync**", COMMON - {works.CALLS} | BLOCKING_ONLY),
    CODEC: Entry("**ztransport.gossip**", frozenset(works.DATAGRAMS)),
}
PEERS = {
    AIOFASTNET: Entry("aiofastnet, own framing", ON_PROTOCOL, "aiofastnet"),
    PICOWS: Entry("picows", COMMON | {works.SPREAD, works.WAKE}, "picows"),
    ZMQ: Entry("pyzmq, blocking", COMMON | {works.FANOUT, *works.WITH_REPLICAS}, "pyzmq"),
    "zenoh": Entry("zenoh", COMMON, "eclipse-zenoh"),
    NATS: Entry("nats-py", COMMON | {*works.WITH_BROKER}, "nats-py", "nats-server"),
    "grpc": Entry("grpc.aio", COMMON, "grpcio"),
}
BASELINES = {
    SSL: Entry("blocking `ssl`", frozenset({works.PARTS})),
    ASYNCIO_SSL: Entry("asyncio with `ssl`", ECHOES),
    TRIO_SSL: Entry("Trio with `ssl`", ECHOES),
    GRPC_SYNC: Entry("grpcio, blocking", frozenset(works.BLOCKING_STREAMS), "grpcio"),
    MSGSPEC: Entry("msgspec", frozenset(works.DATAGRAMS), "msgspec", helpers=("cryptography",)),
    TRIO_TASKS: Entry("Trio's streams, a task for each request", frozenset(works.WITH_TASKS)),
    RPC: Entry("aiofastnet with equal work", frozenset(works.WITH_TASKS), "aiofastnet"),
    UVICORN: Entry("uvicorn", _OVER_HTTP, "uvicorn", helpers=("httptools", "pyreqwest")),
    AIOHTTP: Entry("aiohttp", _OVER_HTTP, "aiohttp", helpers=("pyreqwest",)),
    TRIO + SAFE: Entry("ztransport on Trio in safe mode", _IN_SAFE_MODE),
    UVLOOP + SAFE: Entry("ztransport on uvloop in safe mode", _IN_SAFE_MODE),
}
"""Transports that are measured in a single kind of workload only, as its baseline."""
REFERENCES = {
    "trio": Entry("Trio, own framing", FRAMED),
    "asyncio": Entry("asyncio, own framing", ON_PROTOCOL),
    "uvloop": Entry("uvloop, own framing", ON_PROTOCOL),
    "zt-rust": Entry("ztransport, Rust to Rust", FRAMED),
    "trio-alone": Entry("Trio without a transport", frozenset({works.CALLS})),
}
"""Lower and upper bounds on a transport's speed, measured only if `--only` names them."""
CONTENDERS = OURS | PEERS | BASELINES | REFERENCES

DEFAULT_WORKS = (
    works.PING,
    works.CALLS,
    works.ASYNC,
    works.EACH,
    works.ITERATED,
    works.BULK_1M,
    works.MANY,
    works.MANY_ASYNC,
    works.MANY_CONTEXT,
    works.MANY_WAITS,
    *works.WITH_DATABASE,
    *works.WITH_WAKEUPS,
    works.FANOUT,
    *works.WITH_BROKER,
    *works.WITH_REPLICAS,
    *works.BLOCKING_STREAMS,
    *works.DATAGRAMS,
    works.SPREAD,
    works.PARTS,
    works.KEEPALIVE,
)
COMPARED_WITH = {
    works.ASYNC: works.CALLS,
    works.MANY_ASYNC: works.MANY,
    works.MANY_CONTEXT: works.MANY,
    works.MANY_WAITS: works.MANY,
    works.LEAF: works.GATEWAY,
    works.LEAF_SPACED: works.GATEWAY_SPACED,
    works.SYNCED: works.DISK,
    works.SYNCED_LONE: works.DISK_LONE,
}
"""Maps a workload to the one that it is compared with. Their measurements must alternate in time,
so that both see the same machine speed.
"""


def cells(contenders: Iterable[str], asked: Iterable[str], *, before: int = 0) -> list[Cell]:
    """List every combination of transport, workload, security and core placement to measure.

    ztransport's combinations appear again for each of `before` earlier checkouts.
    """
    current = [
        Cell(contender, work, security, placement)
        for work in dict.fromkeys(asked)
        for contender in dict.fromkeys(contenders)
        if work in CONTENDERS[contender].works
        for security, placement in _configurations(contender, work)
    ]
    ours = [cell for cell in current if cell.contender in OURS]
    return current + [earlier(cell, checkout) for checkout in range(before) for cell in ours]


def earlier(cell: Cell, checkout: int) -> Cell:
    """Return the same configuration with the ztransport of a `--before` checkout."""
    return replace(cell, is_before=True, checkout=checkout) if cell.contender in OURS else cell


def predates(checkout: Path, work: str) -> bool:
    """Whether a `--before` checkout is too old for a workload."""
    package = checkout / "python/ztransport/pubsub"
    if work in works.BLOCKING_PUBSUB:
        return not (package / "sync.py").exists()
    return work in works.WITH_PUBSUB and not (package / "_client.py").exists()


def is_usual(cell: Cell) -> bool:
    """Whether a configuration is measured by default, when `--placements` is not given."""
    return cell.placement in (CROSS, SLEEP) or cell.work == works.SPREAD


def usual_security(work: str) -> tuple[str, ...]:
    """Return what a workload is measured with by default, when `--security` is not given."""
    return (TLS, PLAIN) if work in ECHOES else (TLS,)


def obstacle(work: str, versions: Mapping[str, str]) -> str | None:
    """Say why this machine cannot measure a workload, and name the remedy; None if it can."""
    if work in works.ON_DISK and _file_system(tempfile.gettempdir()) in ("tmpfs", "ramfs"):
        return f"{work} needs a disk, but {tempfile.gettempdir()} is in memory: set TMPDIR"
    if work in works.ALWAYS_SYNCED and NATS in versions:
        server = versions[NATS].rpartition(" ")[2]
        if [*map(int, re.findall(r"\d+", server))] < [2, 10]:
            remedy = "link a newer one into the `bin` of the other systems' environment"
            return f"{work} needs nats-server 2.10 or later, not {server}: {remedy}"
    return None


def _file_system(folder: str) -> str:
    return subprocess.check_output(["stat", "-f", "-c", "%T", folder], text=True).strip()


def scenes(chosen: Sequence[Cell]) -> list[Scene[Cell]]:
    """Group the configurations that are compared, so that their measurements can alternate."""
    groups: dict[tuple[str, str], list[Cell]] = {}
    for cell in chosen:
        security = TLS if cell.work in ECHOES else cell.security
        groups.setdefault((COMPARED_WITH.get(cell.work, cell.work), security), []).append(cell)
    return [Scene(group, works.ALL_WORKS[work].window_s) for (work, _), group in groups.items()]


def _configurations(contender: str, work: str) -> Iterator[tuple[str, str]]:
    yield TLS, CROSS
    if work not in (works.FANOUT, *works.DATAGRAMS):
        yield PLAIN, CROSS
    if work in (works.PING, works.CALLS):
        yield TLS, SAME
        if contender.startswith("zt-"):
            yield TLS, SPIN
    if work == works.SPREAD:
        # Also measure with both sides on one core, because on two cores the client's speed decides
        # how often the server sleeps.
        yield TLS, SAME
    if work in (works.PING, works.LONE) and contender in OURS.keys() - {SYNC}:
        yield TLS, SLEEP


def version_of(contender: str, others: Path | None) -> str | None:
    """Return the versions of the packages and program that a transport needs.

    The result is empty if it needs neither, and None if one is not installed.
    """
    entry = CONTENDERS[contender]
    variables = variables_of(others)
    if entry.package is None:
        return ""
    packages = []
    for name in (entry.package, *entry.helpers):
        name_and_version = _find_package(name, variables)
        if name_and_version is None:
            return None
        packages.append(name_and_version)
    package, *helpers = packages
    version = f"{package} with {' and '.join(helpers)}" if helpers else package
    if entry.program is None:
        return version
    if (program := shutil.which(entry.program, path=variables.get("PATH"))) is None:
        return None
    output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False)
    return f"{version} with {entry.program} {output.stdout.rpartition('v')[2].strip()}"


def _find_package(name: str, variables: dict[str, str]) -> str | None:
    """Return the name and version of a package, which is first looked for on `PYTHONPATH`."""
    on_path = metadata.distributions(name=name, path=variables.get("PYTHONPATH", "").split(":"))
    package = next(chain(on_path, metadata.distributions(name=name)), None)
    return None if package is None else f"{name} {package.version}"
