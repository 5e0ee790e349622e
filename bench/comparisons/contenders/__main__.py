"""Measure ztransport and other systems, interleaved."""

from __future__ import annotations

import argparse
import json
import math
import secrets
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

from comparisons.contenders import plan, rounds, tables
from comparisons.contenders.processes import PLACEMENTS, PLAIN, TLS, open_stage, python_of
from comparisons.contenders.protocol import ALL_WORKS
from comparisons.options import add_common
from ztransport_bench import record
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.progress import Progress
from ztransport_bench.record import file

PROGRAM = "python -m comparisons.contenders"
ENVIRONMENT = Path("target/contenders")


def _arguments(given: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    selection = parser.add_argument_group("what to compare")
    for flag, known, default in (
        ("--works", ALL_WORKS, plan.DEFAULT_WORKS),
        ("--only", plan.CONTENDERS, None),
        ("--security", (TLS, PLAIN), None),
        ("--placements", PLACEMENTS, None),
    ):
        text = f"comma-separated, of {', '.join(known)}"
        selection.add_argument(flag, type=_names(known), default=default, metavar="A,B", help=text)
    selection.add_argument(
        "--before",
        type=Path,
        action="append",
        default=[],
        metavar="CHECKOUT",
        help="compare with another, built checkout; may be repeated",
    )
    measurement, _ = add_common(parser, seconds=0.3)
    measurement.add_argument("--seed", type=int, help="order of the windows (default: random)")
    measurement.add_argument(
        "--realtime", action="store_true", help="run the processes at SCHED_FIFO priority"
    )
    measurement.add_argument(
        "--environment",
        type=Path,
        default=ENVIRONMENT,
        metavar="DIR",
        help="the other systems' virtual environment, which `make compare NAME=contenders` creates",
    )
    return parser.parse_args(given)


def _names(known: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        chosen = text.split(",")
        if unknown := [name for name in chosen if name not in known]:
            raise argparse.ArgumentTypeError(f"{unknown[0]}: choose from {', '.join(known)}")
        return chosen

    return parse


def _installed_versions(options: argparse.Namespace) -> dict[str, str]:
    """Return the versions of the transports to measure, skipping any that is not installed.

    Raises BenchError if a missing one was named in `--only`.
    """
    versions = {}
    for name in options.only or [*plan.OURS, *plan.PEERS, *plan.BASELINES]:
        if not options.only and plan.CONTENDERS[name].works.isdisjoint(options.works):
            continue
        if (version := plan.version_of(name, options.environment)) is not None:
            versions[name] = version
            continue
        entry = plan.CONTENDERS[name]
        requirements = [entry.package, *entry.helpers, entry.program]
        needs = " and ".join(requirement for requirement in requirements if requirement)
        remedy = f"`make compare NAME=contenders` installs into {options.environment}"
        text = f"{name} needs {needs}: {remedy}"
        if options.only:
            raise BenchError(text)
        print(f"left out: {text}", file=sys.stderr)
    return versions


def _measurable(works: list[str], versions: Mapping[str, str]) -> Iterator[str]:
    """Yield the workloads that this machine can measure, and report the others."""
    for work in works:
        if text := plan.obstacle(work, versions):
            print(f"left out: {text}", file=sys.stderr)
        else:
            yield work


def _build_of(checkout: Path) -> object:
    """Return the commit and versions of a `--before` checkout, and how its extension was built."""
    program = (
        "import json; from ztransport_bench.host.environment import collect; found = collect(); "
        "keys = 'commit', 'commit_is_dirty', 'built_with', 'packages'; "
        "print(json.dumps({key: found[key] for key in keys}))"
    )
    command = [str(python_of(checkout)), "-I", "-c", program]
    return json.loads(subprocess.run(command, capture_output=True, check=False).stdout or "null")


def _measure(options: argparse.Namespace, given: list[str]) -> record.Record:
    seed = options.seed if options.seed is not None else secrets.randbits(32)
    versions = _installed_versions(options)
    works = _measurable(options.works, versions)
    cells = [
        cell
        for cell in plan.cells(versions, works, before=len(options.before))
        if cell.security in (options.security or plan.usual_security(cell.work))
        and not (cell.is_before and plan.predates(options.before[cell.checkout], cell.work))
        and (cell.placement in options.placements if options.placements else plan.is_usual(cell))
    ]
    if not cells or options.rounds < 1 or not 0 < options.seconds < math.inf:
        raise BenchError("these choices leave nothing to measure")
    steal = file.StealMeter()
    staged = open_stage(
        realtime=options.realtime, before=options.before, others=options.environment
    )
    with staged as stage, Progress() as progress:
        samples = rounds.run_scenes(
            plan.scenes(cells),
            stage.opened,
            rounds=options.rounds,
            seconds=options.seconds,
            seed=seed,
            tell=progress,
        )
    current = {cell: samples[cell] for cell in samples if not cell.is_before}
    earlier = {cell: samples[cell] for cell in samples if cell.is_before}
    body: dict[str, object] = {
        "seconds": options.seconds,
        "rounds": options.rounds,
        "window_s": {cell.work: ALL_WORKS[cell.work].window_s for cell in cells},
        "realtime": options.realtime,
        "versions": list(dict.fromkeys(version for version in versions.values() if version)),
        "builds_before": [_build_of(checkout) for checkout in options.before],
        "cells": rounds.stored(current),
        "cells_before": rounds.stored(earlier),
    }
    command = [*PROGRAM.split(), *given]
    return record.create("contenders", command, seed, body, steal)


def main(given: list[str]) -> int:
    """Measure or load a record and print its tables; return 2 if a process or a path fails."""
    options = _arguments(given)
    begin = time.monotonic()
    try:
        results = record.read(options.show) if options.show else _measure(options, given)
        samples = tables.samples_of(results)
        parts = [tables.details(samples), tables.speeds(samples), tables.ratios(samples)]
        for part in parts:
            if part:
                print(part, end="\n\n")
        print(tables.NOTE)
        if options.show is None:
            print(f"\nseed {results['seed']}, {time.monotonic() - begin:.0f} s")
        if options.record is not None:
            record.write(options.record, results)
    except (BenchError, OSError, ValueError) as error:
        print(f"{PROGRAM}: {error}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
