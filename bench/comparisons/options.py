"""The command-line options that the comparisons with interleaved rounds share."""

from __future__ import annotations

import argparse
from pathlib import Path

from ztransport_bench.stats.intervals import BLOCKS_MIN


def add_common(
    parser: argparse.ArgumentParser, seconds: float
) -> tuple[argparse._ArgumentGroup, argparse._ArgumentGroup]:
    """Add the option groups "measurement" and "records"; return them so callers can add more."""
    measurement = parser.add_argument_group("measurement")
    measurement.add_argument(
        "--seconds",
        type=float,
        default=seconds,
        help="time per configuration and round (default: %(default)s)",
    )
    measurement.add_argument(
        "--rounds", type=int, default=BLOCKS_MIN, help="repetitions (default: %(default)s)"
    )
    records = parser.add_argument_group("records")
    records.add_argument("--record", type=Path, metavar="FILE", help="write the results as JSON")
    records.add_argument(
        "--show", type=Path, metavar="FILE", help="print a record instead of measuring"
    )
    return measurement, records
