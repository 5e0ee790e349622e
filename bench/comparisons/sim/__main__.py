"""`make compare NAME=sim`: show the committed simulation record, or measure with --run."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path
from typing import Any

from comparisons.sim import curves, plan, table
from ztransport_bench import record
from ztransport_bench.host.errors import BenchError
from ztransport_bench.record import file

CELL_SECONDS_MAX = 7_200
# These experiments measure real time, so other load affects them. The rest use virtual time.
WALL_CLOCK = ("codec", "speed")
KIND = "gossip-sim"
COMMAND = ["python", "-m", "comparisons.sim", "--run"]


def _arguments(given: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m comparisons.sim", description=__doc__)
    parser.add_argument(
        "--run", type=Path, metavar="RECORD", help="measure what RECORD lacks, and write it there"
    )
    parser.add_argument("--only", default="", help="experiments to run, separated by commas")
    parser.add_argument(
        "--at-most", type=int, metavar="CELLS", help="stop after this many simulations; resumable"
    )
    parser.add_argument("--again", default="", help="experiments to measure again")
    parser.add_argument(
        "--jobs", type=int, default=1, help="simulations to run in parallel (default: 1)"
    )
    parser.add_argument("--record", type=Path, help="the record to show (default: the newest)")
    parser.add_argument(
        "--simulator",
        type=Path,
        default=Path("target/release/ztransport-sim"),
        help="the release build",
    )
    parser.add_argument(
        "--unoptimized",
        type=Path,
        default=Path("target/debug/ztransport-sim"),
        help="the debug build, for the determinism check",
    )
    return parser.parse_args(given)


def _parse_experiments(text: str) -> set[str]:
    return {name for name in text.split(",") if name}


def _call(simulator: Path, cell: list[str]) -> dict[str, Any]:
    command = [str(simulator), *cell]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=CELL_SECONDS_MAX)
    if ended.returncode:
        raise BenchError(f"{_name(cell)}: {ended.stderr.strip()}")
    loaded: dict[str, Any] = json.loads(ended.stdout)
    return {**loaded, "command": _name(cell)}


def _try(simulator: Path, cell: list[str]) -> dict[str, Any]:
    """Run one experiment and return its results, or an empty dictionary on a timeout."""
    print(_name(cell), file=sys.stderr, flush=True)
    try:
        return _call(simulator, cell)
    except subprocess.TimeoutExpired:
        print(f"{_name(cell)}: not done in {CELL_SECONDS_MAX} s", file=sys.stderr)
        return {}


def _name(cell: list[str]) -> str:
    return " ".join(["ztransport-sim", *cell])


def _traces(options: argparse.Namespace) -> dict[str, str]:
    """Check determinism: return the trace of one seed from the release and the debug simulator.

    Raises BenchError if the two differ.
    """
    builds = {"release": options.simulator, "debug": options.unoptimized}
    traces = {
        build: str(_call(path, plan.trace())["results"]["trace"]) for build, path in builds.items()
    }
    if traces["release"] != traces["debug"]:
        raise BenchError(f"the builds live through different histories: {traces}")
    return traces


def _begin(options: argparse.Namespace) -> dict[str, Any]:
    """Start a new set of results, or load the one that `--run` resumes.

    Raises BenchError if the stored results came from a protocol version with a different trace.
    """
    traces = _traces(options)
    if not options.run.exists():
        return {"traces": traces, "cells": [], "missing": []}
    stored = file.read_kind(options.run, KIND)
    if stored["traces"] != traces:
        raise BenchError(f"{options.run} is of another protocol {stored['traces']}: name another")
    again = _parse_experiments(options.again)
    cells = [cell for cell in stored["cells"] if cell["experiment"] not in again]
    return {"traces": traces, "cells": cells, "missing": stored["missing"]}


def _measure(options: argparse.Namespace, cells: list[list[str]]) -> Iterator[dict[str, Any]]:
    """Yield each experiment's results. Those that measure real time run first, one at a time."""
    for cell in cells:
        if cell[0] in WALL_CLOCK:
            yield _try(options.simulator, cell)
    others = [cell for cell in cells if cell[0] not in WALL_CLOCK]
    threads = ThreadPoolExecutor(options.jobs)
    try:
        running = [threads.submit(_try, options.simulator, cell) for cell in others]
        yield from (done.result() for done in as_completed(running))
    finally:
        threads.shutdown(cancel_futures=True)


def _run(options: argparse.Namespace) -> Path:
    body = _begin(options)
    only = _parse_experiments(options.only)
    planned = [cell for cell in plan.cells() if not only or cell[0] in only]
    held = {str(cell["command"]) for cell in body["cells"]}
    missing = [cell for cell in planned if _name(cell) not in held]
    for results in _measure(options, missing[: options.at_most]):
        if results:
            body["cells"].append(results)
        held = {str(cell["command"]) for cell in body["cells"]}
        body["missing"] = [_name(cell) for cell in planned if _name(cell) not in held]
        record.write(options.run, record.create(KIND, [*COMMAND, options.run.name], 1, body))
    print(f"{len(body['missing'])} of {len(planned)} cells are missing", file=sys.stderr)
    return Path(options.run)


def main(given: list[str]) -> None:
    """Measure if `--run` is given, then print the record's table and plot it next to the file."""
    options = _arguments(given)
    try:
        path = _run(options) if options.run else options.record or record.newest(KIND)
    except BenchError as error:
        raise SystemExit(str(error)) from None
    stored = file.read_kind(path, KIND)
    if options.run and stored["missing"]:
        return
    print(table.table(stored))
    if not curves.plotted_experiments(stored):
        return
    picture = path.with_suffix(".svg")
    if options.run or not picture.exists():
        curves.draw(stored, picture)
    print(f"\ncurves: {picture}")


if __name__ == "__main__":
    main(sys.argv[1:])
