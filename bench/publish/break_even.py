"""What the guide and the README show of an HTTP server's break-even."""

from __future__ import annotations

from pathlib import Path

from matplotlib.figure import Figure

from publish import answers
from ztransport_bench.report.charts import break_even_chart
from ztransport_bench.result import Result
from ztransport_bench.stats import statistics as st

PAGE = Path("docs/guide/benchmark-any-server.md")
CHART = Path("docs/guide/break-even.svg")
TITLE = break_even_chart.CAPTIONS[st.TLS]


def is_shown(result: Result) -> bool:
    """Whether a run belongs in this section."""
    return st.TLS in result.main.evidence.break_evens


def figure(result: Result) -> Figure:
    """Draw the section's chart."""
    evidence = result.main.evidence
    return break_even_chart.chart(evidence.sweep, evidence.break_evens[st.TLS])


def headline(result: Result) -> str:
    """Quote the verdict, with a link to the run's conditions."""
    return f"> {answers.verdict(result.main)} ([Details]({PAGE}#requests-on-a-connection))"


def paragraphs(result: Result) -> list[str]:
    """Return the verdict and the chart."""
    return [f"> {answers.verdict(result.main)}", f"![{TITLE}]({CHART.name})"]
