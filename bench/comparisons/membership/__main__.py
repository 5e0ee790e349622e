"""`make compare NAME=membership`: compare ztransport's membership with kinship's.

All groups with the same packet loss run at once, each in its own network namespace: about three
minutes per loss rate, nine in all. --run starts or resumes a record; without it, the newest
committed record is shown.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
import time
from dataclasses import asdict
from pathlib import Path
from typing import Any

from comparisons.membership import contenders, isolation, table
from comparisons.membership.cell import Cell
from ztransport_bench import record
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import Role
from ztransport_bench.record import file

SIZES, LOSSES = (20, 50), (0.0, 1.0, 10.0)
TRIAL_SECONDS_MAX = 300
# The delay between the starts of two member groups. All members of a group join at once, which
# takes a few seconds and should not overlap with another group's.
BETWEEN_SECONDS = 5.0


def _arguments(given: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m comparisons.membership", description=__doc__)
    parser.add_argument(
        "--run", type=Path, metavar="RECORD", help="measure what RECORD lacks, and write it there"
    )
    parser.add_argument(
        "--at-most", type=int, metavar="LOSSES", help="stop after this many loss rates; resumable"
    )
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, help="members per group")
    parser.add_argument(
        "--losses", type=float, nargs="+", default=LOSSES, help="UDP loss in percent"
    )
    parser.add_argument("--record", type=Path, help="the record to show (default: the newest)")
    return parser.parse_args(given)


class Trial(Role):
    """The process that drives one group of members, in its own network namespace."""

    def __init__(self, cell: Cell, command: list[str], folder: Path) -> None:
        self.cell = cell
        errors = folder / f"{cell.contender}-{cell.size}.err"
        arguments = {"cell": asdict(cell), "command": command, "errors": str(errors)}
        line = [
            *isolation.WRAPPER,
            sys.executable,
            "-m",
            "comparisons.membership.cell",
        ]
        super().__init__(str(cell), [*line, json.dumps(arguments)], errors)


def _measure(cells: list[Cell], commands: dict[str, list[str]]) -> list[dict[str, Any]]:
    """Measure several member groups concurrently, starting them in turn. Raises BenchError."""
    with tempfile.TemporaryDirectory(prefix="ztransport-membership-") as folder:
        trials = [Trial(cell, commands[cell.contender], Path(folder)) for cell in cells]
        try:
            for trial in trials:
                trial.line(TRIAL_SECONDS_MAX)  # wait until the group's members have started
            for trial in trials:
                trial.say("go")
                time.sleep(BETWEEN_SECONDS)
            return [asdict(trial.cell) | trial.answer(TRIAL_SECONDS_MAX) for trial in trials]
        finally:
            for trial in trials:
                trial.close()


def _run(options: argparse.Namespace) -> Path:
    commands, versions = contenders.available()
    body: dict[str, Any] = {"versions": versions, "cells": [], "missing": []}
    if options.run.exists():
        body["cells"] = file.read_kind(options.run, "membership")["cells"]
    steal = file.StealMeter()
    held = {cell["loss"] for cell in body["cells"]}
    missing = [loss for loss in options.losses if loss not in held]
    for number, loss in enumerate(missing[: options.at_most], start=1):
        cells = [Cell(name, size, loss) for size in options.sizes for name in commands]
        print(f"loss {loss:g} %: {len(cells)} groups", file=sys.stderr, flush=True)
        body["cells"] += _measure(cells, commands)
        body["missing"] = [f"loss {percent:g} %" for percent in missing[number:]]
        command = [
            "python",
            "-m",
            "comparisons.membership",
            "--run",
            options.run.name,
        ]
        record.write(options.run, record.create("membership", command, 0, body, steal))
    return Path(options.run)


def main(given: list[str]) -> None:
    """Measure if `--run` is given, then print the table."""
    options = _arguments(given)
    try:
        path = _run(options) if options.run else options.record or record.newest("membership")
    except BenchError as error:
        raise SystemExit(str(error)) from None
    print(table.table(file.read_kind(path, "membership")))


if __name__ == "__main__":
    main(sys.argv[1:])
