"""The documentation's tables on transports, TLS, HTTP, wake-ups, brokers, handlers and more."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from operator import attrgetter

from comparisons.contenders import protocol as works
from comparisons.contenders import rounds, tables
from comparisons.contenders.plan import (
    AIOFASTNET,
    AIOHTTP,
    CODEC,
    CONTENDERS,
    GRPC_SYNC,
    HTTP,
    NATS,
    PICOWS,
    RPC,
    SYNC,
    TRIO,
    TRIO_TASKS,
    UVICORN,
    UVLOOP,
)
from comparisons.contenders.processes import CROSS, PLAIN, SAFE, SAME, SLEEP, Cell
from comparisons.contenders.tables import NONE, Comparison, Samples
from ztransport_bench.report.format import words
from ztransport_bench.report.format.markdown import table, table_with_text_columns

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
BROKERS = {
    (works.STREAMED, CROSS): "bursts on a stream",
    (works.CONFIRMED, CROSS): "bursts of confirmed messages",
    (works.PARTITIONED, CROSS): "the same through `pubsub`, with 16 partitions",
    (works.LONE, CROSS): "one message at a time",
    (works.LONE, SLEEP): 'one message at a time, `idle="sleep"`',
    (works.SPACED, CROSS): "messages 1 ms apart",
    (works.CONFIRMED_SPACED, CROSS): "confirmed messages 1 ms apart",
    (works.FANOUT, CROSS): "fan-out to 500 subscribers",
}
ON_JETSTREAM = (works.CONFIRMED, *works.WITH_PUBSUB)
SERVER = "server_cpu_s"
CLIENT = "client_cpu_s"
HANDLERS = {
    (works.MANY, SERVER): "`def`",
    (works.MANY_ASYNC, SERVER): "`async def` that never waits",
    (works.MANY_CONTEXT, SERVER): "`async def` that sets a context variable",
    (works.MANY_WAITS, SERVER): "`async def` that waits once",
    (works.WAKE_ASYNC, SERVER): "`async def`, one request for each wake-up",
    (works.ASYNC, CLIENT): "a client with 64 callers",
}
MODES = {
    TRIO: "Trio",
    TRIO + SAFE: "Trio, safe mode",
    UVLOOP: "uvloop",
    UVLOOP + SAFE: "uvloop, safe mode",
}
WAKING_SERVERS = {
    TRIO: "**ztransport** on Trio",
    UVLOOP: "**ztransport** on uvloop",
    PICOWS: "picows",
    AIOFASTNET: "aiofastnet, bare",
    RPC: "aiofastnet, equal work",
    UVICORN: "uvicorn",
    AIOHTTP: "aiohttp",
    TRIO_TASKS: "Trio's streams",
}
TASK_RIVALS = {
    "Trio, against its streams": (TRIO, TRIO_TASKS),
    "uvloop, against bare aiofastnet": (UVLOOP, AIOFASTNET),
    "uvloop, against equal work": (UVLOOP, RPC),
}
MEASURES: dict[rounds.Figure, str] = {
    rounds.rate: "second",
    rounds.per_cpu_second: "CPU second",
    rounds.per_server_second: "server CPU second",
}


def transports(samples: Samples) -> str:
    """Tabulate ztransport's ratios to the best other transport, with a column for each loop."""
    rows = []
    for key, title in TRANSPORTS.items():
        trio, uvloop = _find_comparisons(key, (TRIO, UVLOOP))
        ratios = [_ratio(samples, comparison) for comparison in (trio, uvloop)]
        rows.append([title, _rival(samples, trio), MEASURES[trio.figure], *ratios])
    headers = ["Workload", "Rival", "Messages per", "Trio ÷ rival", "uvloop ÷ rival"]
    return f"{table_with_text_columns(headers, rows, range(3))}\n\n{' '.join(_remarks(samples))}"


def _remarks(samples: Samples) -> Iterator[str]:
    requests = _ratio(samples, *_find_comparisons((works.PING, CROSS), [SYNC]))
    one_way = _ratio(samples, *_find_comparisons((works.EACH, CROSS), [SYNC]))
    yield (
        f"In a CPU second, `ztransport.sync` completes {requests} times as many requests as "
        f"blocking pyzmq, and {one_way} times as many one-way messages."
    )
    if idle := samples.get(Cell(TRIO, works.KEEPALIVE)):
        yield f"A server with 10,000 idle connections uses {tables.percent(idle)} of a core."


def http(samples: Samples) -> str:
    """Tabulate the rate, latency and server CPU time of ztransport and the HTTP servers.

    Raises KeyError if one of them was not measured.
    """
    rows = []
    for work, title in tables.AGAINST_HTTP.items():
        for name in (TRIO, UVLOOP, *HTTP):
            cell_samples = samples[Cell(name, work)]
            latency = rounds.level(cell_samples, attrgetter("p50_us"))
            figures = [
                tables.rate(samples, Cell(name, work)),
                NONE if latency is None else words.supported(latency),
                tables.cpu_micros(cell_samples, SERVER),
            ]
            rows.append([title if name == TRIO else "", WAKING_SERVERS[name], *figures])
    headers = ["`async def` that", "Server", "Requests/s", "Median latency, µs", "Server CPU, µs"]
    return table_with_text_columns(headers, rows, range(2))


def wakeups(samples: Samples) -> str:
    """Tabulate the CPU time of a request that wakes its server, and the ratios to the rivals.

    Raises KeyError if one of the servers was not measured.
    """

    def micros(name: str, work: str) -> str:
        is_measured = work in CONTENDERS[name].works
        return tables.cpu_micros(samples[Cell(name, work)], SERVER) if is_measured else NONE

    titles = {work: handler for work, (handler, _) in tables.WAKING.items()}
    rows = [
        [WAKING_SERVERS[name], *(micros(name, work) for work in titles)] for name in WAKING_SERVERS
    ]
    times = table(["Server CPU µs per request", *titles.values()], rows)
    with_tasks = {work: title for work, title in titles.items() if work != works.WAKE}
    return f"{times}\n\n{_against_tasks(samples, 'Handler', with_tasks)}"


def tls_cost(samples: Samples) -> str:
    """Tabulate the server CPU time that TLS adds to an echo.

    Raises KeyError if one of the servers was not measured.
    """
    rows = []
    for work, size in tables.ECHOES.items():
        for name in tables.ECHO_SERVERS:
            plain, secured = samples[Cell(name, work, PLAIN)], samples[Cell(name, work)]
            added = rounds.difference(secured, plain, rounds.server_micros)
            factor = rounds.ratio(secured, plain, rounds.server_micros)
            times = [tables.cpu_micros(side, SERVER) for side in (plain, secured)]
            rows.append(
                [size, CONTENDERS[name].title, *times, *map(tables.ratio_text, (added, factor))]
            )
    headers = ["Message", "Server", "Plaintext, µs", "TLS, µs", "TLS adds, µs", "TLS ÷ plaintext"]
    return table_with_text_columns(headers, rows, range(2))


def brokers(samples: Samples) -> str:
    """Tabulate the broker's ratios to its rival: by the server's CPU time, and by rate."""
    rows = []
    for key, title in BROKERS.items():
        by_cpu, *by_rate = _find_comparisons(key, [TRIO])
        nats = "NATS JetStream" if key[0] in ON_JETSTREAM else "Core NATS"
        rival = nats if by_cpu.bases[0].contender == NATS else "ZeroMQ proxy"
        rate = _ratio(samples, by_rate[0]) if by_rate else NONE
        rows.append([title, rival, _ratio(samples, by_cpu), rate])
    measures = ["Messages per server CPU second, ours ÷ rival", "Messages per second, ours ÷ rival"]
    return table_with_text_columns(["Workload", "Rival", *measures], rows, range(2))


def disk(samples: Samples) -> str:
    """Tabulate the broker on disk against JetStream on files.

    Raises KeyError if one of them was not measured.
    """
    rows = []
    for title, work, setting, rival_work in tables.ON_DISK:
        ours, rival = samples[Cell(TRIO, work)], samples[Cell(NATS, rival_work)]
        times = [tables.cpu_micros(side, SERVER) for side in (ours, rival)]
        rows.append(
            [title, setting, *times, *_gains(ours, rival, rounds.per_server_second, rounds.rate)]
        )
    headers = ["Confirmed messages", "JetStream on files", "Our CPU, µs", "JetStream's CPU, µs"]
    headers += ["CPU time, JetStream ÷ ours", "Messages per second, ours ÷ JetStream"]
    return table_with_text_columns(headers, rows, range(2))


def _gains(
    ours: list[works.Sample], rival: list[works.Sample], *figures: rounds.Figure
) -> list[str]:
    return [tables.ratio_text(rounds.ratio(ours, rival, figure)) for figure in figures]


def gateway(samples: Samples) -> str:
    """Tabulate gateway and broker against two servers of NATS, and against one.

    Raises KeyError if one of them was not measured.
    """

    def gain(work: str, rival_work: str) -> str:
        over, base = samples[Cell(TRIO, work)], samples[Cell(NATS, rival_work)]
        return tables.ratio_text(rounds.ratio(over, base, rounds.per_server_second))

    rows = [
        [title, gain(work, leaf), gain(work, work)]
        for title, (work, leaf) in tables.THROUGH_GATEWAY.items()
    ]
    headers = ["Gateway and broker", "Leaf node and JetStream ÷ ours", "JetStream alone ÷ ours"]
    return table(headers, rows)


def blocking(samples: Samples) -> str:
    """Tabulate pyzmq's CPU time for each blocking call, divided by ours."""
    return table(["Call", "pyzmq ÷ ours"], _rows_of(samples, SYNC, tables.BLOCKING))


def blocking_pubsub(samples: Samples) -> str:
    """Tabulate the CPU time of nats-py with JetStream, divided by that of `pubsub.sync`."""
    return table(["Call", "nats-py ÷ ours"], _rows_of(samples, SYNC, tables.BLOCKING_PUBSUB))


def blocking_streams(samples: Samples) -> str:
    """Tabulate grpcio's CPU time for blocking streams, divided by ours.

    Raises KeyError if one of them was not measured.
    """
    sides = rounds.per_client_second, rounds.per_server_second
    rows = [
        [title, *_gains(samples[Cell(SYNC, work)], samples[Cell(GRPC_SYNC, work)], *sides)]
        for work, title in tables.BLOCKING_STREAMS.items()
    ]
    headers = ["Workload", "Caller, grpcio ÷ ours", "Server, grpcio ÷ ours"]
    return table(headers, rows)


def codec(samples: Samples) -> str:
    """Tabulate the CPU time of msgspec and cryptography for each datagram, divided by ours."""
    return table(["Datagram", "Rival ÷ ours"], _rows_of(samples, CODEC, tables.DATAGRAMS))


def _rows_of(samples: Samples, contender: str, titles: Mapping[str, str]) -> list[list[str]]:
    return [
        [title, _ratio(samples, *_find_comparisons((work, CROSS), [contender]))]
        for work, title in titles.items()
    ]


def handlers(samples: Samples) -> str:
    """Tabulate what each kind of handler costs, also in safe mode, and compare those that wait."""
    rows = [
        [title, *(tables.cpu_micros(samples[Cell(name, work)], side) for name in MODES)]
        for (work, side), title in HANDLERS.items()
    ]
    costs = table(["CPU µs per request", *MODES.values()], rows)
    return f"{costs}\n\n{_against_tasks(samples, 'A handler that', tables.WAITING)}"


def _against_tasks(samples: Samples, header: str, titles: Mapping[str, str]) -> str:
    """Tabulate the server CPU time of each rival with a task for each request, divided by ours."""

    def gain(ours: str, rival: str, work: str) -> str:
        over = samples[Cell(ours, work)]
        base = samples[Cell(rival, work)]
        return tables.ratio_text(rounds.ratio(over, base, rounds.per_server_second))

    rows = [
        [title, *(gain(*pair, work) for pair in TASK_RIVALS.values())]
        for work, title in titles.items()
    ]
    lead = "The next table divides the rival's CPU time by ours."
    return f"{lead}\n\n{table([header, *TASK_RIVALS], rows)}"


def _find_comparisons(key: tuple[str, str], contenders: Iterable[str]) -> Sequence[Comparison]:
    """Return each contender's comparisons for `key`, which is a workload and a placement."""
    work, placement = key
    comparisons = []
    for name in contenders:
        cell = Cell(name, work, placement=placement)
        comparisons += [row for row in tables.comparisons() if row.cell == cell]
    return comparisons


def _base(samples: Samples, comparison: Comparison) -> Cell:
    return tables.best_rate(samples, comparison.bases, comparison.figure) or comparison.bases[0]


def _rival(samples: Samples, comparison: Comparison) -> str:
    return CONTENDERS[_base(samples, comparison).contender].title.partition(",")[0]


def _ratio(samples: Samples, comparison: Comparison) -> str:
    over, base = (samples.get(cell, []) for cell in (comparison.cell, _base(samples, comparison)))
    return tables.ratio_text(rounds.ratio(over, base, comparison.figure))
