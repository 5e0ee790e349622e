"""`ztransport bench`: commands parse, call, print, and choose an exit code.

3 is a measurement that is not valid, 2 another mistake; both are told in one line with the remedy.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import typer

from ztransport_bench import proxies
from ztransport_bench.analysis import record
from ztransport_bench.host import doctor, processes
from ztransport_bench.plan import listing, options, workloads
from ztransport_bench.run import runner
from ztransport_bench.run.tap import wiretap

__all__ = ["main"]

MISTAKE, INVALID = 2, 3

app = typer.Typer(add_completion=False, no_args_is_help=True, pretty_exceptions_enable=False)


@app.callback()
def _bench() -> None:
    """What encryption costs, and what it costs elsewhere."""


@app.command("run")
def run_command(
    profile: Annotated[str, typer.Option(help="What to measure: see bench list.")] = "quick",
    variant: Annotated[list[str] | None, typer.Option(help="Only this; repeatable.")] = None,
    without: Annotated[list[str] | None, typer.Option(help="Not this proxy or variant.")] = None,
    workload: Annotated[list[str] | None, typer.Option(help="Only this; repeatable.")] = None,
    blocks: Annotated[int | None, typer.Option(help="Instead of the profile's.")] = None,
    seconds: Annotated[float | None, typer.Option(help="Of a cell.")] = None,
    seed: Annotated[int | None, typer.Option(help="Order of the windows.")] = None,
    port: Annotated[int, typer.Option(min=0, max=65_000, help="First of many; 0: free.")] = 0,
    directory: Annotated[Path | None, typer.Option(help="Of the record; old: go on.")] = None,
) -> None:
    """Measure what encryption costs, in the process and at proxies; run again to go on."""
    place = directory
    try:
        chosen = options.changed(
            workloads.profile(profile),
            only=variant or (),
            without=without or (),
            works=workload or (),
            blocks=blocks,
            seconds=seconds,
        )
        place = directory or options.directory_for(chosen, options.sound_seed(seed))
        typer.echo(f"{options.announced(chosen)}\nRecord: {place}", err=True)
        with processes.Progress() as progress:
            runner.run(
                chosen,
                place,
                progress,
                seed=options.sound_seed(seed),
                command=shlex.join(["ztransport", *sys.argv[1:]]),
                first_port=port,
            )
        report_command(place)
    except KeyboardInterrupt:
        raise processes.InvalidMeasurement(options.interrupted(place)) from None


@app.command("list")
def list_command() -> None:
    """Show the profiles, variants and workloads, and which proxies are on this machine."""
    typer.echo(listing.text())


@app.command("env")
def env_command() -> None:
    """Print what a figure of this machine depends on, as JSON."""
    typer.echo(json.dumps(listing.surroundings(), indent=1))


@app.command("doctor")
def doctor_command() -> None:
    """Say what on this machine will spoil a measurement, and the remedy."""
    findings = doctor.examine()
    typer.echo(doctor.text(findings))
    if any(finding.level == doctor.SPOILS for finding in findings):
        raise typer.Exit(INVALID)


@app.command("report")
def report_command(
    directory: Annotated[Path, typer.Argument(help="What bench run has written.")],
    as_json: Annotated[bool, typer.Option("--json", help="The numbers, nothing else.")] = False,
) -> None:
    """Rebuild the page of a run and print its tables, or its numbers as JSON."""
    from ztransport_bench import report
    from ztransport_bench.analysis import (
        coverage,
        statistics,  # they load numpy and matplotlib
    )
    from ztransport_bench.report import page

    run = record.open_run(directory)
    summary = statistics.summarise(run)
    if as_json:
        typer.echo(json.dumps(summary.as_json(), indent=1))
    else:
        typer.echo(report.tables(summary))
        typer.echo(f"\nPage: {page.build(run, summary)}")
    if fault := coverage.fault(summary):
        raise processes.InvalidMeasurement(fault)


@app.command("wiretap")
def wiretap_command() -> None:
    """Tap every hop of every variant and show which of them can be read."""
    tools, missing = proxies.found()
    taps, marker = wiretap.prove(wiretap.possible(tools))
    typer.echo(wiretap.table(taps, marker))
    for reason in missing.values():
        typer.echo(f"left out: {reason}", err=True)
    if not all(tap.is_as_expected(marker) for tap in taps):
        raise processes.BenchError("a hop is not what it should be: see the table")


@app.command("contenders", context_settings={"ignore_unknown_options": True})
def contenders_command(arguments: Annotated[list[str] | None, typer.Argument()] = None) -> None:
    """Measure ztransport beside other transports; passes its arguments on."""
    command = [sys.executable, "-m", "ztransport_bench.contenders", *(arguments or [])]
    raise typer.Exit(subprocess.run(command, check=False).returncode)


def main(arguments: Sequence[str]) -> int:
    """Run one command and return its exit code."""
    try:
        code = app(list(arguments), prog_name="ztransport bench", standalone_mode=False)
    except processes.BenchError as error:
        typer.echo(f"ztransport: {error}", err=True)
        return INVALID if isinstance(error, processes.InvalidMeasurement) else MISTAKE
    return code if isinstance(code, int) else 0
