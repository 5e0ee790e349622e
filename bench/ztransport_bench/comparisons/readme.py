"""Generates the README's sentences about performance from stored benchmark results."""

from __future__ import annotations

from typing import Any

from ztransport_bench.analysis.intervals import Estimate
from ztransport_bench.analysis.record import Record
from ztransport_bench.comparisons.contenders import protocol as works
from ztransport_bench.comparisons.contenders import rounds, tables
from ztransport_bench.comparisons.contenders.plan import PEERS, TRIO, UVLOOP
from ztransport_bench.comparisons.contenders.processes import SLEEP, TLS, Cell
from ztransport_bench.comparisons.zeebe import plan as zeebe
from ztransport_bench.report.markdown import quantities


def request_rates(record: Record) -> str:
    """The rate of pipelined requests: ours, the fastest other transport's, and grpc.aio's."""
    samples = tables.samples_of(record)
    others = {name: samples[cell] for name in PEERS if (cell := Cell(name, works.CALLS)) in samples}
    best = max(others, key=lambda name: _level(others[name]).median)
    trio, uvloop = (_rate(samples[Cell(name, works.CALLS)]) for name in (TRIO, UVLOOP))
    text = (
        f"With 64 in flight, two processes complete {trio} encrypted requests a second under Trio, "
        f"and {uvloop} on uvloop. The fastest of {len(others)} other Python transports, "
        f"{_name(best)}, completes {_rate(others[best])}"
    )
    if "grpc" in others and best != "grpc":
        return f"{text}, and grpc.aio {_rate(others['grpc'])}."
    return f"{text}."


def rates_without_polling(record: Record) -> str:
    """The rate of sequential requests when ztransport does not busy-poll."""
    samples = tables.samples_of(record)
    uvloop, trio = (
        _rate(samples[Cell(name, works.PING, placement=SLEEP)]) for name in (UVLOOP, TRIO)
    )
    return (
        "With one request in flight, ztransport gains from busy polling: with "
        f'`idle="sleep"`, its rate is {uvloop} on uvloop and {trio} on Trio.'
    )


def zeebe_rates(record: Record) -> str:
    """The rate of pipelined requests over Zeebe's protocol: ours and Zeebe's own."""
    samples = rounds.loaded(record["cells"], zeebe.Cell)
    own, real = (
        _rate(samples[zeebe.Cell(name, works.CALLS, TLS)]) for name in ("codec-uvloop", zeebe.REAL)
    )
    return (
        f"Over TLS with 64 in flight, two nodes on uvloop complete {own} of its requests a second, "
        f"and Zeebe's own Java messaging {real}."
    )


def machine(record: Any) -> str:
    """Describe the commit and the hardware on which a comparison was measured."""
    found = record["environment"]
    return (
        f"at commit {str(found['commit'])[:7]}, on {found['cpu_count']} "
        f"{'virtual ' * bool(found.get('machine', {}).get('is_virtual'))}cores of "
        f"{found['cpu_model']} with Python {found['python']}"
    )


def _level(samples: list[works.Sample]) -> Estimate:
    return rounds.level(samples, rounds.rate) or Estimate(0, 0, 0, 0)


def _rate(samples: list[works.Sample]) -> str:
    return quantities(_level(samples))[0]


def _name(contender: str) -> str:
    return PEERS[contender].title.partition(",")[0]
