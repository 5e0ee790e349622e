"""The README's generated paragraphs and sentences, and some captions of the comparisons."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from comparisons.contenders import protocol as works
from comparisons.contenders import rounds, tables
from comparisons.contenders.plan import AIOFASTNET, HTTP, TRIO, UVLOOP
from comparisons.contenders.processes import SLEEP, Cell
from publish import answers, results, second_processor
from ztransport_bench.record import Record
from ztransport_bench.record.validity import STEAL_SHARE_MAX
from ztransport_bench.report import answer
from ztransport_bench.report.format import words
from ztransport_bench.report.format.markdown import quantities
from ztransport_bench.report.text import other_workloads, recommendation_text
from ztransport_bench.result import Result
from ztransport_bench.stats.intervals import Estimate


def costs(result: Result, others: Sequence[second_processor.OtherRun]) -> list[str]:
    """Return the paragraphs on a default run: its advice, its table, and how far to trust them."""
    summary = result.summary
    table, caption = results.main_table(summary, with_changes=False)
    printed = answer.of(result)
    remarks = [
        *recommendation_text.advice_of(summary, result.main).remarks,
        *other_workloads.sentences(summary, result.main),
    ]
    conditions = [
        "**How far to trust it.**",
        results.place(summary),
        results.disturbance(summary),
        printed.caption,
        *printed.notes,
    ]
    if others:
        conditions.append(second_processor.advice(summary, others))
    return [
        answers.advice(summary, result.main),
        " ".join(remarks),
        table,
        f"{caption} In the advice, ± gives the 95 % confidence interval.",
        " ".join(conditions),
    ]


def http_rates(record: Record) -> str:
    """State our rate on Trio, and that of the faster HTTP server."""
    samples = tables.samples_of(record)
    rivals = [Cell(name, works.QUERY_CALLERS) for name in HTTP]
    fastest = tables.best_rate(samples, rivals, rounds.rate) or rivals[0]
    our_rate = words.supported(_rate(samples[Cell(TRIO, works.QUERY_CALLERS)]))
    rivals_rate = words.supported(_rate(samples[fastest]))
    return (
        "In a separate test, with 64 small encrypted requests in flight and a handler that awaits "
        f"a query, one Trio process answers {our_rate} a second, "
        f"and {fastest.contender} {rivals_rate}."
    )


def request_rates(record: Record) -> str:
    """State our rate of pipelined requests on Trio, divided by that of the fastest rival."""
    samples = tables.samples_of(record)
    ours = samples[Cell(TRIO, works.CALLS)]
    rivals = samples[Cell(AIOFASTNET, works.CALLS)]
    ratio = rounds.ratio(ours, rivals, rounds.rate)
    if ratio is None:
        raise ValueError("a contender completed no request")
    return (
        f"With a synchronous handler, its rate is {words.supported(ratio)} times that of a bare "
        "protocol on aiofastnet, the fastest rival that we measured."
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
