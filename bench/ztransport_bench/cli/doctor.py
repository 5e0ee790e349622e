"""Finds conditions on this machine that would invalidate a measurement. It changes nothing."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import psutil
import trio

from ztransport._backends import trio_fallbacks
from ztransport._ztransport import built_with
from ztransport_bench import proxies
from ztransport_bench.host import cpu, environment, generator, machine, priority, software
from ztransport_bench.host.placement import placement, siblings_of
from ztransport_bench.record.validity import FOREIGN_SHARE_MAX, STEAL_SHARE_MAX

__all__ = ["CHECKS", "Finding", "Level", "examine", "text"]

Level = Literal["good", "warning", "spoils"]
LOOK_S = 1.0
DISK_BYTES_MIN = 256 << 20
DESCRIPTORS_MIN = 2_048
TEMPERATURE_C_MAX = 85.0
GOOD: Level = "good"
WARNING: Level = "warning"
SPOILS: Level = "spoils"
_LABELS = {GOOD: "good", WARNING: "warning", SPOILS: "error"}


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check: its severity, what was found, and the remedy for a problem."""

    level: Level
    subject: str
    what: str
    remedy: str = ""


def examine() -> list[Finding]:
    """Run all checks. They sample the load for a second, so run them under typical conditions."""
    return [finding for check in CHECKS for finding in check()]


def text(findings: list[Finding]) -> str:
    """Format the findings, one per line, the most severe first."""
    order: list[Level] = [SPOILS, WARNING, GOOD]
    ranked = sorted(findings, key=lambda finding: order.index(finding.level))
    width = max(len(_LABELS[finding.level]) for finding in findings)
    return "\n".join(_line(finding, width) for finding in ranked)


def _line(finding: Finding, width: int) -> str:
    remedy = f" → {finding.remedy}" if finding.remedy else ""
    return f"{_LABELS[finding.level].ljust(width)}  {finding.subject}: {finding.what}{remedy}"


def _cores() -> Iterator[Finding]:
    where = placement()
    client = where["generator"]
    server = where["broker"]
    if client == server:
        yield Finding(
            SPOILS,
            "cores",
            "only one may be used: client and server take turns on it",
            "give this process two cores (taskset, container or VM settings)",
        )
        return
    yield Finding(GOOD, "cores", f"client's host on core {client}, server's on core {server}")
    if server in siblings_of(client):
        yield Finding(
            SPOILS,
            "hardware threads",
            f"cores {client} and {server} are two threads of one core: each slows the other",
            "use a machine with two cores, or switch SMT off (nosmt on the kernel command line)",
        )


def _load() -> Iterator[Finding]:
    """Check the CPU time that other programs use, and that the hypervisor steals."""
    cores = set(placement().values())
    begin = cpu.read({"generator": [os.getpid()]}, cores)
    time.sleep(LOOK_S)
    spent = cpu.spent(begin, cpu.read({"generator": [os.getpid()]}, cores))
    if spent.foreign_share > FOREIGN_SHARE_MAX:
        yield Finding(
            SPOILS,
            "load",
            f"other programs take {spent.foreign_share:.0%} of the cores",
            "stop them, or wait until they have ended",
        )
    else:
        yield Finding(
            GOOD, "load", f"other programs take {max(0, spent.foreign_share):.0%} of the cores"
        )
    if spent.steal_share > STEAL_SHARE_MAX:
        yield Finding(
            SPOILS,
            "steal",
            f"the host takes {spent.steal_share:.1%} of the cores",
            "measure when the host is calmer, or on a host of one's own",
        )
    else:
        yield Finding(GOOD, "steal", f"the host takes {spent.steal_share:.1%} of the cores")


def _priority() -> Iterator[Finding]:
    if obstacle := priority.obstacle():
        yield Finding(
            WARNING,
            "priority",
            "other programs decide the p99, so the built-in workloads compare the p90",
            f"a high priority would let them compare the p99, but {obstacle}",
        )
    else:
        yield Finding(
            GOOD, "priority", "the built-in workloads get a high one, and compare the p99"
        )


def _speed() -> Iterator[Finding]:
    governor = machine.read(environment.GOVERNOR)
    if governor is None:
        yield Finding(
            WARNING,
            "governor",
            "the processor's speed cannot be seen from here, as in most virtual machines",
            "trust ratios within blocks, and mind the noise floor",
        )
    elif governor != "performance":
        yield Finding(
            WARNING,
            "governor",
            f"{governor}: the processor's speed follows the load",
            "cpupower frequency-set --governor performance",
        )
    else:
        yield Finding(GOOD, "governor", governor)


def _heat() -> Iterator[Finding]:
    zones = Path("/sys/class/thermal").glob("thermal_zone*/temp")
    temperatures = [int(value) / 1000 for value in map(machine.read, zones) if value]
    if temperatures and max(temperatures) > TEMPERATURE_C_MAX:
        yield Finding(
            SPOILS,
            "temperature",
            f"{max(temperatures):.0f} °C: the processor slows down to cool",
            "let it cool, and cool it better",
        )
    elif temperatures:
        yield Finding(GOOD, "temperature", f"{max(temperatures):.0f} °C")


def _memory() -> Iterator[Finding]:
    used = psutil.swap_memory().used
    if used > 0:
        yield Finding(
            WARNING,
            "swap",
            f"{used >> 20} MiB are swapped out: a page that comes back stalls whoever needs it",
            "free memory, then swapoff -a",
        )
    else:
        yield Finding(GOOD, "swap", "nothing is swapped out")


def _limits() -> Iterator[Finding]:
    if machine.cpu_quota() is not None:
        yield Finding(
            SPOILS,
            "CPU quota",
            "the container is stopped whenever its share of a period is used up",
            "run it without a CPU limit, on cores of its own",
        )
    _, hard = environment.descriptors()
    if hard < DESCRIPTORS_MIN:
        yield Finding(
            WARNING,
            "descriptors",
            f"at most {hard} of a process: 512 connections through a proxy need more",
            f"ulimit -Hn {DESCRIPTORS_MIN}",
        )
    free = shutil.disk_usage(Path.cwd()).free
    if free < DISK_BYTES_MIN:
        yield Finding(
            WARNING,
            "disk",
            f"{free >> 20} MiB are free here, which a long record may fill",
            "make room, or name a directory elsewhere with --directory",
        )


def _build() -> Iterator[Finding]:
    profiles = {"extension": built_with()["profile"], "generator": generator.about()["profile"]}
    for what, profile in profiles.items():
        if profile != "release":
            yield Finding(
                SPOILS,
                "build",
                f"the {what} is built for {profile}, several times slower than for release",
                "make build, or pip install . ./bench",
            )
    if profiles["extension"] == "release":
        yield _guidance(built_with())


def _guidance(built: dict[str, str]) -> Finding:
    if built["pgo"] == "yes":
        return Finding(GOOD, "build", "the extension is profile-guided")
    cause, _, remedy = built["why_no_pgo"].partition(": ")
    what = f"the extension is not profile-guided, and so is slower, as {cause}"
    return Finding(WARNING, "build", what, remedy)


def _trio() -> Iterator[Finding]:
    if uses := ", ".join(software.trio_fallbacks()):
        cause, remedy = trio_fallbacks.explain()
        what = f"ztransport falls back to its slower public API for {uses}, because {cause}"
        yield Finding(WARNING, "Trio", what, remedy)
    else:
        yield Finding(GOOD, "Trio", f"{trio.__version__} passes ztransport's self-tests")


def _proxies() -> Iterator[Finding]:
    tools, missing = proxies.found()
    for name, tool in tools.items():
        yield Finding(GOOD, name, f"{tool.described()['version']} with {tool.tls_library}")
    for name, reason in missing.items():
        yield Finding(WARNING, name, "its variants cannot be measured", reason)


CHECKS: tuple[Callable[[], Iterator[Finding]], ...] = (
    _cores,
    _load,
    _priority,
    _speed,
    _heat,
    _memory,
    _limits,
    _build,
    _trio,
    _proxies,
)
