"""The README's generated paragraphs and sentences, and some captions of the comparisons."""

from __future__ import annotations

from typing import Any

from comparisons.contenders import protocol as works
from comparisons.contenders import rounds, tables
from comparisons.contenders.plan import SYNC, TRIO, UVLOOP
from comparisons.contenders.processes import SLEEP, Cell
from publish import answers, results
from ztransport_bench.record import Record
from ztransport_bench.record.validity import STEAL_SHARE_MAX
from ztransport_bench.report import answer
from ztransport_bench.report.format.markdown import quantities
from ztransport_bench.report.text import offloading, other_workloads, recommendation_text
from ztransport_bench.result import Result
from ztransport_bench.stats.intervals import Estimate


def costs(result: Result, chart: str) -> list[str]:
    """Return the paragraphs on a default run: its verdicts, chart, table and conditions."""
    summary = result.summary
    table, caption = results.main_table(summary, with_changes=False)
    printed = answer.of(result)
    remarks = [
        *recommendation_text.advice_of(summary, result.main).remarks,
        *other_workloads.sentences(summary, result.main),
        *other_workloads.largest_loss(summary, result.main),
        offloading.sentence(result),
    ]
    conditions = [results.place(summary), printed.caption, *printed.notes]
    setting = " ".join(conditions).replace("--command", "`--command`")
    verdicts = answers.advice(summary, result.main, with_evidence=False)
    return [verdicts, " ".join(remarks).strip(), chart, table, caption, setting]


def blocking_requests(record: Record) -> str:
    """State pyzmq's CPU time for a blocking request, divided by ours."""
    samples = tables.samples_of(record)
    ours = Cell(SYNC, works.VIEW)
    (comparison,) = (row for row in tables.comparisons() if row.cell == ours)
    ratio = rounds.ratio(samples[ours], samples[comparison.bases[0]], comparison.figure)
    if ratio is None:
        raise ValueError("a contender completed no request")
    return (
        f"For a small encrypted request, a pyzmq client needs {ratio.median:.1f} times the CPU "
        "time of this blocking API."
    )


def rates_without_polling(record: Record) -> str:
    """State the rate of sequential requests when ztransport does not busy-poll."""
    samples = tables.samples_of(record)
    on_uvloop = quantities(_rate(samples[Cell(UVLOOP, works.PING, placement=SLEEP)]))[0]
    on_trio = quantities(_rate(samples[Cell(TRIO, works.PING, placement=SLEEP)]))[0]
    return (
        "With one request in flight, ztransport gains from busy polling: with "
        f'`idle="sleep"`, its rate is {on_uvloop} on uvloop and {on_trio} on Trio.'
    )


def machine(record: Any) -> str:
    """Describe the commit, versions and hardware with which a comparison was measured."""
    environment = record["environment"]
    versions = "ztransport {ztransport}, Trio {trio}".format_map(environment["packages"])
    cores = "virtual cores" if environment.get("machine", {}).get("is_virtual") else "cores"
    return (
        f"at commit {str(environment['commit'])[:7]} ({versions}), "
        f"on {environment['cpu_count']} {cores} of {environment['cpu_model']}"
        f"{_steal(record.get('steal_share'))} with Python {environment['python']}"
    )


def _steal(share: float | None) -> str:
    if share is None:
        return ""
    text = f"{100 * share:.1f} % steal time"
    if share > STEAL_SHARE_MAX:
        return f" (**disturbed by {text}**)"
    return f" ({text})"


def _rate(samples: list[works.Sample]) -> Estimate:
    return rounds.level(samples, rounds.rate) or Estimate(0, 0, 0, 0)
