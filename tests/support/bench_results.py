"""Results of synthetic records, for testing the reports."""

import html
import re
from pathlib import Path

from ztransport_bench import difference
from ztransport_bench.record import Run
from ztransport_bench.report import answer, compare
from ztransport_bench.result import Result, evaluate


def result_of(summary):
    """The result of a summary alone, which suffices for all outputs but the charts."""
    return Result(Run(Path("made"), summary.manifest, []), summary)


def compared(a, b, threshold=None, metrics=()):
    """What `bench compare` says of two runs."""
    return compare.of(difference.between(evaluate(a), evaluate(b), threshold, metrics))


def in_full(result):
    """Return the text of the summary as the page has it, with what the terminal leaves out."""
    shown = answer.of(result)._repr_html_().partition("</style>")[2]
    return " ".join(html.unescape(re.sub(r"<[^>]+>", " ", shown)).split())
