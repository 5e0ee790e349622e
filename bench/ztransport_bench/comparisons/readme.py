"""Generates the README's sentences about performance from stored benchmark results."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ztransport_bench.analysis.intervals import Estimate
from ztransport_bench.analysis.record import Record
from ztransport_bench.analysis.validity import STEAL_SHARE_MAX
from ztransport_bench.comparisons.contenders import protocol as works
from ztransport_bench.comparisons.contenders import rounds, tables
from ztransport_bench.comparisons.contenders.plan import NATS, PEERS, TRIO, UVLOOP
from ztransport_bench.comparisons.contenders.processes import SLEEP, TLS, Cell
from ztransport_bench.comparisons.zeebe import plan as zeebe
from ztransport_bench.report.markdown import quantities
from ztransport_bench.report.words import listed, supported_interval

LOADS = {
    works.PING: "one request in flight",
    works.EACH: "one-way messages",
    works.ITERATED: "one-way messages to `async for`",
    works.BULK_1M: "messages of 1 MiB",
}
BROKER_LOADS = {works.LONE: "single messages", works.GATEWAY: "bursts through a gateway"}


def request_rates(record: Record) -> str:
    """Our rate of pipelined requests against the fastest other transport, and where rivals win."""
    samples = tables.samples_of(record)
    best, *others = _fastest_first(samples, works.CALLS)
    synchronous, coroutine = (
        _ratio(samples[Cell(TRIO, work)], samples[best]) for work in (works.CALLS, works.ASYNC)
    )
    lead = (
        f"With 64 in flight and a synchronous handler, it completes {synchronous} times as many "
        f"requests as {_name(best.contender)}, the fastest of {1 + len(others)} other Python "
        f"transports. With an `async def` handler that never waits, the figure is {coroutine}."
    )
    rivals = [*_of_transports(samples), *_of_waiting_handlers(samples), *_of_brokers(samples)]
    return " ".join([lead, *rivals])


def _fastest_first(samples: tables.Samples, work: str) -> list[Cell]:
    cells = (cell for name in PEERS if (cell := Cell(name, work)) in samples)
    return sorted(cells, key=lambda cell: -_level(samples[cell]).median)


def _of_transports(samples: tables.Samples) -> Iterator[str]:
    """Name the loads in which ztransport under Trio is not measurably ahead."""
    loads: dict[str, dict[str, list[str]]] = {}
    for work, load in LOADS.items():
        if not (rivals := _fastest_first(samples, work)):
            continue
        found = rounds.ratio(samples[Cell(TRIO, work)], samples[rivals[0]], rounds.rate)
        if found and found.low <= 1:
            speed = "faster" if found.high < 1 else "about as fast"
            loads.setdefault(_name(rivals[0].contender), {}).setdefault(speed, []).append(load)
    for name, by_speed in loads.items():
        clauses = (f"{speed} for {listed(own)}" for speed, own in by_speed.items())
        yield f"{name} is {', and '.join(clauses)}."


def _of_waiting_handlers(samples: tables.Samples) -> Iterator[str]:
    loops = [
        title
        for ours, title in tables.LOOPS.items()
        if any(_is_dearer(samples, work, ours, tables.TASK_RIVALS[ours]) for work in tables.WAITING)
    ]
    if loops:
        yield f"For handlers that wait, a bare task per request can be cheaper on {listed(loops)}."


def _of_brokers(samples: tables.Samples) -> Iterator[str]:
    if lost := [
        text for work, text in BROKER_LOADS.items() if _is_dearer(samples, work, TRIO, NATS)
    ]:
        yield f"nats-server needs less CPU time than our broker for {listed(lost)}."


def _is_dearer(samples: tables.Samples, work: str, ours: str, rival: str) -> bool:
    """Whether our server measurably needs more CPU time than the rival's."""
    own, other = (samples.get(Cell(name, work), []) for name in (ours, rival))
    found = rounds.ratio(own, other, rounds.per_server_second)
    return found is not None and found.high < 1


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
    """Our rate of pipelined requests over Zeebe's protocol, divided by Zeebe's own."""
    samples = rounds.loaded(record["cells"], zeebe.Cell)

    def compared(work: str) -> str:
        own, real = (samples[zeebe.Cell(name, work, TLS)] for name in ("codec-trio", zeebe.REAL))
        return _ratio(own, real)

    return (
        f"With a synchronous handler, it completes {compared(works.CALLS)} times as many requests "
        f"as Zeebe's Java messaging with 64 in flight, and {compared(works.PING)} times with one."
    )


def machine(record: Any) -> str:
    """Describe the commit, versions and hardware with which a comparison was measured."""
    found = record["environment"]
    versions = "ztransport {ztransport}, Trio {trio}".format_map(found["packages"])
    return (
        f"at commit {str(found['commit'])[:7]} ({versions}), on {found['cpu_count']} "
        f"{'virtual ' * bool(found.get('machine', {}).get('is_virtual'))}cores of "
        f"{found['cpu_model']}{_steal(record.get('steal_share'))} with Python {found['python']}"
    )


def _steal(share: float | None) -> str:
    if share is None:
        return ""
    text = f"{100 * share:.1f} % steal time"
    return f" (**disturbed by {text}**)" if share > STEAL_SHARE_MAX else f" ({text})"


def _ratio(own: list[works.Sample], other: list[works.Sample]) -> str:
    if (found := rounds.ratio(own, other, rounds.rate)) is None:
        raise ValueError("a contender completed no request")
    return supported_interval(found)[0]


def _level(samples: list[works.Sample]) -> Estimate:
    return rounds.level(samples, rounds.rate) or Estimate(0, 0, 0, 0)


def _rate(samples: list[works.Sample]) -> str:
    return quantities(_level(samples))[0]


def _name(contender: str) -> str:
    return PEERS[contender].title.partition(",")[0]
