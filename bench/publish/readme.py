"""The README's charts with their captions, and some captions of the comparisons."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from comparisons.contenders import protocol as works
from comparisons.contenders import rounds, tables
from comparisons.contenders.plan import TRIO, UVLOOP
from comparisons.contenders.processes import SLEEP, Cell
from publish import answers, results
from ztransport_bench.record import Record
from ztransport_bench.record.validity import STEAL_SHARE_MAX
from ztransport_bench.report import answer
from ztransport_bench.report.format.markdown import quantities
from ztransport_bench.report.text import (
    conditions,
    core_notes,
    offloading,
    other_workloads,
    recommendation_text,
)
from ztransport_bench.result import Result
from ztransport_bench.stats.intervals import Estimate

_SHARED_CORE = "The proxies shared the servers' core, which slows them."


def speed(record: Record, chart: str, page: Path) -> list[str]:
    """Return the chart of the transports' rates and its caption, which links to `page`."""
    processor = conditions.processor(record["environment"])
    caption = [
        f"Encrypted messages over loopback on one {processor}.",
        "Each side has a core, and ztransport's handlers are synchronous.",
        rates_without_polling(record),
        f"[The comparisons]({page}) have the method, and show where ztransport loses.",
    ]
    return [chart, _caption(caption)]


def costs(result: Result, chart: str, page: Path) -> list[str]:
    """Return a default run's verdicts, its chart, and a caption that links to `page`.

    The caption has whatever speaks against the verdicts, and the run's warnings.
    """
    summary = result.summary
    stated = result.sweep.stated
    caption = [
        results.place(summary),
        *results.doubts(stated.costs if stated else []),
        _SHARED_CORE if stated and core_notes.is_shared(summary.manifest, stated) else "",
        *recommendation_text.advice_of(summary, result.main).remarks,
        *other_workloads.sentences(summary, result.main),
        *other_workloads.largest_loss(summary, result.main),
        offloading.sentence(result),
        *answer.of(result).notes,
        f"[All results]({page}) have the tail latency, the memory and other processors.",
    ]
    return [answers.advice(summary, result.main), chart, _caption(caption)]


def _caption(sentences: Sequence[str]) -> str:
    return f"*{' '.join(sentence for sentence in sentences if sentence)}*"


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
