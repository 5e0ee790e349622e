"""Results of synthetic records, for testing the reports."""

from pathlib import Path

from ztransport_bench import difference
from ztransport_bench.record import Run
from ztransport_bench.report import compare
from ztransport_bench.result import Result, evaluate


def result_of(summary):
    """The result of a summary alone, which suffices for all outputs but the charts."""
    return Result(Run(Path("made"), summary.manifest, []), summary)


def compared(a, b, threshold=None, metrics=()):
    """What `bench compare` says of two runs."""
    return compare.of(difference.between(evaluate(a), evaluate(b), threshold, metrics))
