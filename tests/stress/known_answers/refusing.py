"""Checks that the benchmark rejects measurements made under faulty conditions.

The faults are a load generator without enough CPU, a wrong cipher suite and killed processes.
"""

from __future__ import annotations

import dataclasses
import os
import signal
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from unittest import mock

import pytest

from tests.stress.known_answers.background import HOG, in_background
from tests.stress.known_answers.windows import measured
from tests.support.checks import Finding
from tests.support.tiers import Scale
from ztransport_bench.host.processes import BenchError, scratch_folder
from ztransport_bench.host.tls_settings import Files
from ztransport_bench.plan import options, variants, workloads
from ztransport_bench.proxies import KINDS, Leg, Tool, found
from ztransport_bench.record import Record
from ztransport_bench.run import runner, window_record
from ztransport_bench.testbed.load_generator import Asked, Measured
from ztransport_bench.testbed.session import Session

__all__ = ["killed", "mismatched", "starved"]

PLAIN = variants.VARIANTS["plain"]
MANY = workloads.workload("request-128-x64")
HOGS = 4
WINDOW_S = 1.0
OTHER_SUITE = "TLS_AES_256_GCM_SHA384"
COMPARABLE = "called comparable"
KILL_AFTER_S = 0.15
SEED = 7


def starved() -> list[Finding]:
    """Check that a measurement is invalid if, and only if, CPU hogs share the generator's core."""
    print("the generator is starved")
    with Session([PLAIN], {"broker"}) as session:
        session.restart(0)
        peak = measured(session.measure(Asked(PLAIN, MANY, None, WINDOW_S, 0.1))).said
        rate = MANY.rate_share * peak["completed"] / peak["seconds"]
        asked = Asked(PLAIN, MANY, rate, WINDOW_S, 0.1)
        before = _generator_bound(asked, measured(session.measure(asked)))
        with in_background(HOG, [session.placement["generator"]] * HOGS):
            starved_reason = _generator_bound(asked, measured(session.measure(asked)))
    shown = f"{starved_reason or 'called valid'} (without them: {before or 'valid'})"
    met = bool(starved_reason) and not before
    what = "generator starved by 4 programs"
    return [Finding(what, shown, "INVALID, and only then", met, is_count=False)]


def _generator_bound(asked: Asked, one: Measured) -> str:
    """Return the reason if a measurement was limited by the load generator, or else ""."""
    reasons = window_record.list_faults(asked, one)
    return next((reason for reason in reasons if reason.startswith("generator-bound")), "")


def mismatched() -> list[Finding]:
    """Configure nginx with another cipher suite, which the benchmark must refuse to measure."""
    print("a cipher mismatch")
    if "nginx" not in found()[0]:
        pytest.skip("needs nginx, which scripts/proxies.py fetches")
    outcomes = {name: _refused(name) for name in ("proxy-tls:nginx", "proxy-mesh:nginx")}
    return [
        Finding(f"{name} is set to AES-256", text, "refused", text != COMPARABLE)
        for name, text in outcomes.items()
    ]


def _refused(name: str) -> str:
    nginx = KINDS["nginx"]

    def configure(tool: Tool, legs: Sequence[Leg], files: Files) -> dict[str, str]:
        return nginx.configure(tool, legs, dataclasses.replace(files, cipher_suite=OTHER_SUITE))

    other = {"nginx": dataclasses.replace(nginx, configure=configure)}
    with mock.patch.dict(KINDS, other), Session([variants.VARIANTS[name]], {"broker"}) as session:
        try:
            session.begin(0)
        except BenchError as error:
            return str(error)
    return COMPARABLE


@dataclass(slots=True)
class Killer:
    """Kills a process of a benchmark run at the start of chosen blocks of measurements."""

    victims: dict[int, str]
    """Maps the number of a block of measurements to a word in the command line of its victim."""
    killed: list[str] = field(default_factory=list)

    def tell(self, line: str) -> None:
        """Read a benchmark progress line, and schedule a kill if it starts a chosen block."""
        if not line.startswith("block "):
            return
        block = int(line.removeprefix("block ").partition("/")[0]) - 1
        word = self.victims.pop(block, None)
        if word is not None:
            threading.Timer(KILL_AFTER_S, self._kill, (word,)).start()

    def _kill(self, word: str) -> None:
        pid = next(pid for pid, command in _own_children() if word in command)
        os.kill(pid, signal.SIGKILL)
        self.killed.append(word)


def _own_children() -> Iterator[tuple[int, str]]:
    for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split():
        yield int(pid), Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")


def killed(scale: Scale) -> list[Finding]:
    """Kill broker, gateway and proxy during a benchmark run; each must spoil one measurement."""
    proxy = "nginx" if "nginx" in found()[0] else "relay"
    name = f"proxy-tls:{proxy}"
    words = scale(["ztransport.broker"], ["ztransport.broker", "ztransport.gateway", proxy])
    profile = options.changed(
        workloads.profile("quick"),
        only=["plain", name],
        works=["gateway-128-x64"],
        blocks=scale(2, 6),
    )
    killer = Killer(dict(enumerate(words, 1)))
    with scratch_folder("killed") as folder:
        run = runner.run(profile, folder / "run", killer.tell, seed=SEED, command="-")
        windows, is_complete = run.windows, run.manifest["complete"]
    ended = [one for one in windows if any("SIGKILL" in reason for reason in one["reasons"])]
    kept = [one for one in windows if one not in ended]
    whole = all(one["count"] > 0 and not one["errors"] for one in kept)
    shown = f"{len(ended)} windows invalid, {len(kept)} of {len(windows)} kept"
    met = len(ended) == len(killer.killed) == len(words) and whole and is_complete
    what = f"kill -9 of {', '.join(words)} during a run"
    bound = f"{len(words)} invalid, the rest kept"
    return [Finding(what, shown, bound, met, {"reasons": _reasons(ended)})]


def _reasons(windows: list[Record]) -> list[list[str]]:
    return [one["reasons"] for one in windows]
