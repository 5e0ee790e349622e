"""The harness of all gRPC comparisons: servers take turns under load from nghttp2's h2load.

Each measurement window is one run of h2load. Its handshakes and a warm-up come first, and are not
counted.
"""

from __future__ import annotations

import argparse
import math
import os
import re
import secrets
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path

from comparisons import bootstrap
from comparisons.contenders import rounds, tables
from comparisons.contenders.protocol import LONG_WINDOW_S, Sample
from comparisons.options import add_common
from ztransport_bench import record
from ztransport_bench.host import environment
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.placement import placement
from ztransport_bench.host.processes import ANSWER_S_MAX, Role, scratch_folder
from ztransport_bench.host.progress import Progress
from ztransport_bench.record import file
from ztransport_bench.report.format.markdown import table_with_text_columns

KIND = "grpc"
SECONDS = 0.5
WARM_UP_MS = 50
PREFIX_BYTES = 5
LATENCIES_MIN = 20
"""A measurement lasts at least this many call latencies. Calls count when they end, so the count
can be off by one latency at both its start and its end.
"""
WINDOW_S_MAX = 5.0
STOP_S = 5.0
ATTEMPTS = 3


@dataclass(frozen=True, slots=True)
class Cell:
    """A workload on one server: a table row, compared with the first server of that workload."""

    work: str
    server: str

    def __str__(self) -> str:
        return f"{self.server}, {self.work}"


@dataclass(frozen=True, slots=True)
class Load:
    """The calls that h2load sends to one server, and the processes whose CPU time is measured."""

    url: str
    pids: Sequence[int]
    request: bytes = b""
    response_bytes: int = 0
    responses: int = 1
    """Messages in each call's response. Results are per message."""
    connections: int = 4
    in_flight: int = 16
    """Concurrent calls on each connection."""
    authorization: str | None = field(default=None, repr=False)
    cores: Sequence[int] = ()
    """The cores that h2load runs on; by default the client's core."""


_Servers = Callable[[], AbstractContextManager[Mapping[Cell, Load]]]
"""A function whose context manager starts servers, yields their loads, and stops the servers."""


@dataclass(slots=True)
class Harness:
    """Runs h2load against servers, and collects the samples of each server and workload."""

    folder: Path
    seconds: float = SECONDS
    rounds: int = bootstrap.BLOCKS_MIN
    program: Sequence[str] = ("h2load",)
    seed: int = field(default_factory=lambda: secrets.randbits(32))
    samples: dict[Cell, list[Sample]] = field(default_factory=dict)
    _steal: file.StealMeter = field(default_factory=file.StealMeter, init=False)

    def compare(self, loads: Mapping[Cell, Load] | _Servers) -> None:
        """Measure each load, alternating the servers of a workload. Raises BenchError on errors.

        If `loads` is a function, it starts new servers for each round. Two processes of one program
        can differ in speed by a tenth, and the intervals include that only with new processes.
        """
        servers = loads if callable(loads) else lambda: nullcontext(loads)
        samples_by_cell: dict[Cell, list[Sample]] = {}
        with Progress() as progress:
            for number in range(1, self.rounds + 1):
                progress(f"round {number}/{self.rounds}")
                with servers() as running:
                    for cell, samples in self._round(running, self.seed + number).items():
                        samples_by_cell.setdefault(cell, []).extend(samples)
        for cell, samples in samples_by_cell.items():
            if not any(sample.count for sample in samples):
                raise BenchError(f"{cell}: no call was answered within a window")
        self.samples |= samples_by_cell

    def _round(self, loads: Mapping[Cell, Load], seed: int) -> dict[Cell, list[Sample]]:
        works: dict[str, list[Cell]] = {}
        for cell in loads:
            works.setdefault(cell.work, []).append(cell)

        shortest = {cell: self._shortest_window(cell, load) for cell, load in loads.items()}

        def measure(cell: Cell, seconds: float) -> Sample:
            return self._window(cell, loads[cell], max(seconds, shortest[cell]))

        return rounds.run_scenes(
            [rounds.Scene(cells, LONG_WINDOW_S) for cells in works.values()],
            lambda *_: nullcontext(measure),
            rounds=1,
            seconds=self.seconds,
            seed=seed,
            tell=lambda _: None,
        )

    def _shortest_window(self, cell: Cell, load: Load) -> float:
        """Find how many seconds a measurement must last to span `LATENCIES_MIN` call latencies."""
        needed = LATENCIES_MIN * load.connections * load.in_flight * load.responses
        seconds = LONG_WINDOW_S
        while not (count := self._window(cell, load, seconds).count) and seconds < WINDOW_S_MAX:
            seconds *= 4
        return min(WINDOW_S_MAX, seconds * needed / max(count, 1))

    def _window(self, cell: Cell, load: Load, seconds: float) -> Sample:
        for _ in range(ATTEMPTS):
            if (sample := self._attempt(cell, load, seconds)) is not None:
                return sample
        raise BenchError(f"{cell}: h2load did not stop, as when a handshake outlasts the window")

    def _attempt(self, cell: Cell, load: Load, seconds: float) -> Sample | None:
        """Measure one window. Returns `None` if h2load does not stop at its end.

        Before version 1.69, h2load never stops a connection whose handshake outlasts the window.
        """
        command = self._command(load, seconds)
        with closing(Role("h2load", command, self.folder / "h2load.err")) as running:

            def read_until(words: str) -> str:
                lines = [running.line(seconds + ANSWER_S_MAX)]
                while words not in lines[-1]:
                    lines.append(running.line(seconds + ANSWER_S_MAX))
                return "\n".join(lines)

            read_until("Main benchmark duration is started")
            began = time.perf_counter()
            cpu_before_ns = sum(map(environment.cpu_ns, load.pids))
            read_until("Main benchmark duration is over")
            ended = time.perf_counter()
            cpu_after_ns = sum(map(environment.cpu_ns, load.pids))
            if running.wait(STOP_S) is None:
                return None
            count = _responses(cell, load, read_until(") data"))
        cpu_s = (cpu_after_ns - cpu_before_ns) / 1e9
        return Sample(count, count * load.response_bytes, ended - began, server_cpu_s=cpu_s)

    def _command(self, load: Load, seconds: float) -> list[str]:
        body = self.folder / "h2load.request"
        body.write_bytes(len(load.request).to_bytes(PREFIX_BYTES) + load.request)
        headers = ["content-type: application/grpc", "te: trailers"]
        if load.authorization:
            headers.append(f"authorization: {load.authorization}")
        cores = ",".join(map(str, load.cores or [placement()["generator"]]))
        return [
            *("taskset", "-c", cores, *self.program),
            *(f"-D{math.ceil(seconds * 1e3)}ms", f"--warm-up-time={WARM_UP_MS}ms"),
            *(f"-c{load.connections}", f"-m{load.in_flight}", f"-d{body}"),
            *(f"-H{header}" for header in headers),
            load.url,
        ]

    def record(self, command: list[str]) -> record.Record:
        """Return a record of all samples so far, with a description of the machine."""
        settings = {"seconds": self.seconds, "rounds": self.rounds, "window_s": LONG_WINDOW_S}
        body = {**settings, "cells": rounds.stored(self.samples)}
        return record.create(KIND, command, self.seed, dict(body), self._steal)


def _responses(cell: Cell, load: Load, printed: str) -> int:
    calls = re.search(r"(\d+) succeeded, 0 failed, 0 errored", printed)
    data = re.search(r"\((\d+)\) data", printed)
    count = int(calls[1]) * load.responses if calls else 0
    # h2load counts a gRPC error as a success, so check that the response bytes arrived too. Calls
    # that were in flight when the measurement started may have received their bytes before it.
    begun = load.connections * load.in_flight * load.responses
    bytes_min = (count - begun) * (PREFIX_BYTES + load.response_bytes)
    if not (calls and data) or int(data[1]) < bytes_min:
        raise BenchError(f"{cell}: not every call was answered: {' '.join(printed.split())}")
    return count


def table(found: record.Record) -> str:
    """Format stored results as a table. Raises ValueError if they are not of a gRPC comparison."""
    if found.get("kind") != KIND:
        raise ValueError(f"this is a record of {found.get('kind')!r}, not of a gRPC comparison")
    bases: dict[str, list[Sample]] = {}
    rows = []
    for cell, samples in rounds.loaded(found["cells"], Cell).items():
        base = bases.setdefault(cell.work, samples)
        share = tables.ratio_text(rounds.ratio(base, samples, rounds.per_server_second))
        rate = tables.rate_text(rounds.level(samples, rounds.rate))
        cpu = tables.cpu_micros(samples, "server_cpu_s")
        other = tables.extra(samples)
        rows.append([cell.work, cell.server, cpu, "1" if base is samples else share, rate, other])
    headers = ["work", "server", "CPU µs per response", "÷ first", "responses/s", "other"]
    has_other = any(row[-1] for row in rows)
    width = len(headers) if has_other else len(headers) - 1
    return table_with_text_columns(headers[:width], [row[:width] for row in rows], range(2))


def _caption(results: record.Record) -> str:
    versions = []
    for name in ("grpcio", "pygrpc-native"):
        with suppress(metadata.PackageNotFoundError):
            versions.append(f"{name} {metadata.version(name)}")
    return f"Medians of {results['rounds']} rounds, with {', '.join(versions)}."


def parser(program: str, description: str | None) -> argparse.ArgumentParser:
    """The options that all gRPC comparisons have."""
    argument_parser = argparse.ArgumentParser(prog=program, description=description)
    add_common(argument_parser, SECONDS)
    return argument_parser


def main(
    program: str,
    given: argparse.Namespace,
    measure: Callable[[Harness], None],
    mark: str | None = None,
) -> None:
    """Measure, or load stored results, and print their table; exit with the reason on failure.

    With `mark`, a new record also holds its table, for `make figures` to copy to that mark.
    """
    try:
        results = (
            record.read(given.show) if given.show else _measure_and_record(program, given, measure)
        )
        if mark and not given.show:
            results["tables"] = {mark: f"{table(results)}\n\n{_caption(results)}"}
        if given.record:
            record.write(given.record, results)
        sys.stdout.write(f"{table(results)}\n")
    except (BenchError, OSError, ValueError) as error:
        sys.exit(f"{program}: {error}")


def _measure_and_record(
    program: str, given: argparse.Namespace, measure: Callable[[Harness], None]
) -> record.Record:
    if given.rounds < 1 or not 0 < given.seconds < math.inf:
        raise BenchError("--rounds and --seconds must be above 0")
    if shutil.which("h2load") is None:
        raise BenchError("h2load is missing: install nghttp2-client")
    if len(os.sched_getaffinity(0)) < 2:
        raise BenchError("two cores are needed: one for the servers, one for the load")
    with scratch_folder("grpc") as folder:
        harness = Harness(folder, given.seconds, given.rounds)
        measure(harness)
    options = [f"--seconds={given.seconds:g}", f"--rounds={given.rounds}"]
    return harness.record([*program.split(), *options])
