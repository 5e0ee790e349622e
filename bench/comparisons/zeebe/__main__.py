"""Measure a real Zeebe and ztransport interleaved."""

from __future__ import annotations

import argparse
import secrets
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from comparisons.contenders import rounds
from comparisons.contenders.processes import PLAIN, TLS, open_stage
from comparisons.contenders.protocol import Sample
from comparisons.options import add_common
from comparisons.zeebe import table
from comparisons.zeebe.pairs import RealPair, java
from comparisons.zeebe.plan import IDLE, REAL, SECURITIES, WORKS, Cell, cells, scenes
from ztransport_bench import record
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.progress import Progress
from ztransport_bench.record import file

PROGRAM = "python -m comparisons.zeebe"
PAGE = Path("docs/benchmarks/comparisons.md")
Samples = dict[Cell, list[Sample]]


def _arguments(given: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    selection = parser.add_argument_group("what to compare")
    selection.add_argument(
        "--works",
        type=lambda text: text.split(","),
        metavar="A,B",
        help=f"comma-separated, of {', '.join(WORKS)} (default: all)",
    )
    selection.add_argument("--security", choices=list(SECURITIES), help="(default: both)")
    measurement, records = add_common(parser, seconds=0.5)
    measurement.add_argument("--seed", type=int, help="order of the windows (default: random)")
    records.add_argument("--page", type=Path, help=f"also put the TLS table into a page, as {PAGE}")
    return parser.parse_args(given)


def _chosen(options: argparse.Namespace) -> list[Cell]:
    return [
        cell
        for cell in cells()
        if (options.works is None or cell.work in options.works)
        and options.security in (None, cell.security)
    ]


def _measure(options: argparse.Namespace, seed: int) -> record.Record:
    chosen = _chosen(options)
    if not chosen:
        raise BenchError("there is no such work: leave --works out to see all")
    samples, warmed_s = _run(chosen, options, seed)
    return {
        "seconds": options.seconds,
        "rounds": options.rounds,
        "zeebe": _zeebe_version(),
        "java": _java_version(),
        "warmed_s": warmed_s,
        "idle": IDLE,
        "negotiated": _negotiated(samples),
        "cells": rounds.stored(samples),
    }


def _run(chosen: list[Cell], options: argparse.Namespace, seed: int) -> tuple[Samples, float]:
    """Return the samples, and the seconds of Zeebe's warm-up with TLS if that is measured."""
    with open_stage() as stage, ExitStack() as stack, Progress() as progress:
        real = {}
        warmed_s = {}
        for security in sorted({cell.security for cell in chosen}):
            progress(f"warming Zeebe up, {security}")
            real[security] = stack.enter_context(closing(RealPair(stage, security)))
            works = [work for work in WORKS if Cell(REAL, work, security) in chosen]
            warmed_s[security] = real[security].warm_up(works)

        @contextmanager
        def opened(scene: Sequence[Cell], number: int) -> Iterator[rounds.Measure[Cell]]:
            our_cells = [cell.staged() for cell in scene if cell.contender != REAL]
            with stage.opened(our_cells, number) as measure_ours:

                def measure(cell: Cell, seconds: float) -> Sample:
                    if cell.contender == REAL:
                        return real[cell.security].measure(cell.work, seconds)
                    return measure_ours(cell.staged(), seconds)

                yield measure

        samples = rounds.run_scenes(
            scenes(chosen),
            opened,
            rounds=options.rounds,
            seconds=options.seconds,
            seed=seed,
            tell=progress,
        )
    return samples, warmed_s.get(TLS) or warmed_s[PLAIN]


def _negotiated(samples: Samples) -> str:
    """Describe the TLS parameters that ztransport negotiated. Zeebe does not report its own."""
    parameters: set[str] = set()
    for cell_samples in samples.values():
        parameters |= {sample.negotiated for sample in cell_samples if sample.negotiated}
    return f"ztransport's {', '.join(sorted(parameters))}" if parameters else "no TLS"


def _zeebe_version() -> str:
    (folder,) = Path("target/interop/sources").glob("zeebe-atomix-cluster-*")
    return folder.name.rpartition("-")[2]


def _java_version() -> str:
    """The first line of `java -version`, which goes to standard error."""
    done = subprocess.run([java(), "-version"], capture_output=True, text=True, check=True)
    return done.stderr.splitlines()[0].replace('"', "")


def _obtain(options: argparse.Namespace, given: list[str]) -> record.Record:
    if options.show is not None:
        return record.read(options.show)
    seed = options.seed if options.seed is not None else secrets.randbits(32)
    steal = file.StealMeter()
    body = _measure(options, seed)
    created = record.create("zeebe", [*PROGRAM.split(), *given], seed, body, steal)
    if options.record is not None:
        record.write(options.record, created)
    return created


def main(given: list[str]) -> int:
    """Measure or load a record and print its tables; return 2 on failure."""
    options = _arguments(given)
    begin = time.monotonic()
    try:
        results = _obtain(options, given)
        print(table.tables(results))
        for line in table.behind(results):
            print(f"not ahead: {line}")
        if options.page is not None:
            text = options.page.read_text(encoding="utf-8")
            options.page.write_text(table.page(text, table.overview(results)), encoding="utf-8")
        if options.show is None:
            print(f"\nseed {results['seed']}, {time.monotonic() - begin:.0f} s")
    except (BenchError, OSError, ValueError) as error:
        print(f"{PROGRAM}: {error}", file=sys.stderr)
        return 2
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
