"""The documentation's tables of ratios: one each for transports, wake-ups, brokers and handlers."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from ztransport_bench.comparisons.contenders import protocol as works
from ztransport_bench.comparisons.contenders import rounds, tables
from ztransport_bench.comparisons.contenders.plan import (
    AIOFASTNET,
    CONTENDERS,
    NATS,
    PICOWS,
    SYNC,
    TRIO,
    TRIO_TASKS,
    UVLOOP,
)
from ztransport_bench.comparisons.contenders.processes import CROSS, SAME, SLEEP, Cell
from ztransport_bench.comparisons.contenders.tables import NONE, Comparison, Samples
from ztransport_bench.report.markdown import _table, table

TRANSPORTS = {
    (works.PING, CROSS): "1 request in flight",
    (works.PING, SLEEP): '1 request in flight, `idle="sleep"`',
    (works.CALLS, CROSS): "64 requests in flight",
    (works.ASYNC, CROSS): "64 requests in flight, `async def` handler",
    (works.EACH, CROSS): "one-way messages, to a callback",
    (works.ITERATED, CROSS): "one-way messages, to `async for`",
    (works.BULK_1M, CROSS): "messages of 1 MiB",
    (works.SPREAD, SAME): "256 connections, both sides on one core",
    (works.SPREAD, CROSS): "256 connections, a core for each side",
    (works.PARTS, CROSS): "arrays of 100 MB",
}
UNMATCHED = {
    key: "one-way messages, unlike receivers" if key[0] == works.EACH else title
    for key, title in TRANSPORTS.items()
    if key[0] != works.ITERATED
}
"""The rows of a record in which ztransport and its rivals received in different ways."""
BROKERS = {
    (works.STREAMED, CROSS): "bursts on a stream",
    (works.CONFIRMED, CROSS): "bursts of confirmed messages",
    (works.LONE, CROSS): "one message at a time",
    (works.LONE, SLEEP): 'one message at a time, `idle="sleep"`',
    (works.SPACED, CROSS): "messages 1 ms apart",
    (works._CONFIRMED_SPACED, CROSS): "confirmed messages 1 ms apart",
    (works.GATEWAY, CROSS): "bursts of confirmed messages, through a gateway",
    (works.GATEWAY_SPACED, CROSS): "messages 1 ms apart, through a gateway",
    (works.FANOUT, CROSS): "fan-out to 500 subscribers",
}
ON_JETSTREAM = (works.CONFIRMED, *works._WITH_PUBSUB)
HANDLERS = {
    works.MANY_ASYNC: "`async def` that never waits",
    works.MANY_CONTEXT: "`async def` that sets a context variable",
    works.MANY_WAITS: "`async def` that waits once",
}
WAKING_SERVERS = {
    TRIO: "**ztransport** on Trio",
    UVLOOP: "**ztransport** on uvloop",
    PICOWS: "picows on uvloop",
    AIOFASTNET: "aiofastnet on uvloop",
    TRIO_TASKS: "Trio's streams",
}
MEASURES: dict[rounds.Figure, str] = {
    rounds.rate: "second",
    rounds.per_cpu_second: "CPU second",
    rounds.per_server_second: "server CPU second",
}


def transports(samples: Samples) -> str:
    """Tabulate ztransport's ratios to the best other transport, with a column for each loop."""
    rows = []
    for key, title in (TRANSPORTS if tables.has_matching_receivers(samples) else UNMATCHED).items():
        trio, uvloop = _of(key, (TRIO, UVLOOP))
        ratios = [_ratio(samples, own) for own in (trio, uvloop)]
        rows.append([title, _rival(samples, trio), MEASURES[trio.figure], *ratios])
    headers = ["Workload", "Rival", "Messages per", "Trio ÷ rival", "uvloop ÷ rival"]
    return f"{_table(headers, rows, range(3))}\n\n{' '.join(_remarks(samples))}"


def _remarks(samples: Samples) -> Iterator[str]:
    if not tables.has_matching_receivers(samples):
        yield (
            "**In this record, the one-way figures compare unlike receivers,** here and above: "
            "ztransport used `async for`, and aiofastnet a callback, which is cheaper."
        )
    ping, each = (_ratio(samples, *_of((work, CROSS), [SYNC])) for work in (works.PING, works.EACH))
    yield (
        f"In a CPU second, `ztransport.sync` completes {ping} times as many requests as blocking "
        f"pyzmq, and {each} times as many one-way messages."
    )
    if idle := samples.get(Cell(TRIO, works.KEEPALIVE)):
        yield f"A server with 10,000 idle connections uses {tables._percent(idle)} of a core."


def wakeups(samples: Samples) -> str:
    """Tabulate the CPU time of a request that wakes its server, and the ratios to each rival.

    Raises KeyError if one of the servers was not measured.
    """

    def micros(name: str, work: str) -> str:
        return tables.cpu_micros(samples.get(Cell(name, work), []), "server_cpu_s")

    def gain(name: str, rival: str, work: str) -> str:
        own, base = samples[Cell(name, work)], samples[Cell(rival, work)]
        return tables.ratio_text(rounds.ratio(own, base, rounds.per_server_second))

    times = [
        [title, *(micros(name, work) for work in tables._WAKING)]
        for name, title in WAKING_SERVERS.items()
    ]
    gains = [
        [handler, WAKING_SERVERS[rival], gain(TRIO, rival, work), gain(UVLOOP, rival, work)]
        for work, (handler, rivals) in tables._WAKING.items()
        for rival in rivals
    ]
    titles = [handler for handler, _ in tables._WAKING.values()]
    parts = [
        table(["Server CPU µs per request", *titles], times),
        "The next table divides the rival's CPU time by ours, so ztransport is ahead above 1.",
        _table(["Handler", "Rival", "ztransport on Trio", "ztransport on uvloop"], gains, range(2)),
    ]
    return "\n\n".join(parts)


def brokers(samples: Samples) -> str:
    """Tabulate the broker's ratios to its rival: by the server's CPU time, and by rate."""
    rows = []
    for key, title in BROKERS.items():
        by_cpu, *by_rate = _of(key, [TRIO])
        nats = "NATS JetStream" if key[0] in ON_JETSTREAM else "Core NATS"
        rival = nats if by_cpu.bases[0].contender == NATS else "ZeroMQ proxy"
        rate = _ratio(samples, by_rate[0]) if by_rate else NONE
        rows.append([title, rival, _ratio(samples, by_cpu), rate])
    measures = ["Messages per server CPU second, ours ÷ rival", "Messages per second, ours ÷ rival"]
    return _table(["Workload", "Rival", *measures], rows, range(2))


def handlers(samples: Samples) -> str:
    """Tabulate async handlers against a synchronous one, and those that wait against a rival."""

    def cost(loop: str, work: str) -> str:
        base, own = (samples[Cell(loop, name)] for name in (works.MANY, work))
        return tables.ratio_text(rounds.ratio(base, own, rounds.per_server_second))

    rows = [[title, cost(TRIO, work), cost(UVLOOP, work)] for work, title in HANDLERS.items()]
    own = table(["Server CPU time ÷ a synchronous handler's", "Trio", "uvloop"], rows)
    return f"{own}\n\n{_waiting(samples)}"


def _waiting(samples: Samples) -> str:
    if not any(cell.work in works.WAITING for cell in samples):
        return "This record does not compare waiting handlers with a rival; a new run does."
    rows = [
        [title, *(_ratio(samples, own) for own in _of((work, CROSS), (TRIO, UVLOOP)))]
        for work, title in tables.WAITING.items()
    ]
    lead = (
        "The next table compares waiting handlers with a task for each request. It divides the "
        "rival's server CPU time by ours, so ztransport is ahead above 1."
    )
    headers = ["A handler that", "Trio, against its streams", "uvloop, against aiofastnet"]
    return f"{lead}\n\n{table(headers, rows)}"


def _of(key: tuple[str, str], contenders: Iterable[str]) -> Sequence[Comparison]:
    cells = [Cell(name, key[0], placement=key[1]) for name in contenders]
    return [own for cell in cells for own in tables._comparisons() if own.cell == cell]


def _base(samples: Samples, own: Comparison) -> Cell:
    return tables._best(samples, own.bases, own.figure) or own.bases[0]


def _rival(samples: Samples, own: Comparison) -> str:
    return CONTENDERS[_base(samples, own).contender].title.partition(",")[0]


def _ratio(samples: Samples, own: Comparison) -> str:
    over, base = (samples.get(cell, []) for cell in (own.cell, _base(samples, own)))
    return tables.ratio_text(rounds.ratio(over, base, own.figure))
