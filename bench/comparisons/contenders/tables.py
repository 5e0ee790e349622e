"""Formats the contenders' results as Markdown tables."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from operator import attrgetter

from comparisons.bootstrap import Estimate
from comparisons.contenders import protocol as works
from comparisons.contenders import rounds
from comparisons.contenders.plan import (
    AIOFASTNET,
    ASYNCIO,
    ASYNCIO_SSL,
    CODEC,
    CONTENDERS,
    GRPC_SYNC,
    HTTP,
    MSGSPEC,
    NATS,
    PEERS,
    PICOWS,
    RPC,
    SSL,
    SYNC,
    TRIO,
    TRIO_SSL,
    TRIO_TASKS,
    UVLOOP,
    ZMQ,
    earlier,
)
from comparisons.contenders.processes import CROSS, PLAIN, SAFE, SAME, SLEEP, Cell
from comparisons.contenders.protocol import ALL_WORKS, Sample
from ztransport_bench.record import Record
from ztransport_bench.report.format import markdown, words
from ztransport_bench.report.format.markdown import quantities

Samples = dict[Cell, list[Sample]]
NONE = "–"
NOTE = """\
Medians of the rounds; a ratio is the median of the ratios within each round. Brackets hold the 95 %
interval, or the whole range with fewer than 6 rounds. CPU is µs per message, client + server."""

COLUMNS = {
    works.PING: "requests, 1 in flight",
    works.CALLS: "requests, 64 in flight",
    works.EACH: "one-way messages",
    works.BULK_1M: "bytes, 1 MiB each",
}
WAITING = {
    works.QUERY: "waits for a query, 64 in flight",
    works.QUERY_CONTEXT: "sets a context variable and waits for a query, 64 in flight",
    works.TIMER: "sleeps for 1 ms, 512 in flight",
}
WAKING = {
    works.WAKE: ("`def`", (PICOWS, AIOFASTNET)),
    works.WAKE_ASYNC: ("`async def` that never waits", (AIOFASTNET, TRIO_TASKS)),
    works.WAKE_TIMER: ("`async def` that sleeps for 1 ms", (AIOFASTNET, TRIO_TASKS)),
}
"""The handler and the rivals of each workload with one request for each wake-up."""
AGAINST_HTTP = {
    works.ASYNC: "never waits, 64 in flight",
    works.QUERY_CALLERS: "waits for a query, 64 in flight",
    works.QUERY_LONE: "waits for a query, 1 in flight",
}
BLOCKING = {
    works.GROUP_SEND: "`Group.send`",
    works.SEND_MANY: "`send_many`",
    works.REQUEST_ALL: "`request_all`",
    works.REQUEST_MANY: "`request_many`",
    works.VIEW: "`connect(…).request(…)`",
    works.GROUP_REQUEST: "`Group.request`",
}
BLOCKING_PUBSUB = {
    works.BLOCKING_PUBLISH: "`pubsub.sync.publish`",
    works.BLOCKING_SUBSCRIBE: "`pubsub.sync.subscribe`",
}
BLOCKING_STREAMS = {
    works.DOWNLOAD: f"a new stream that downloads {works.SMALL_BATCH} messages",
    works.UPLOAD: f"a new stream that uploads {works.SMALL_BATCH} messages",
    works.EXCHANGE: "a message and its echo on an open stream",
}
DATAGRAMS = {
    works.PING_OUT: "a ping, out",
    works.PING_IN: "a ping, in",
    works.FULL_OUT: "a full datagram, out",
    works.FULL_IN: "a full datagram, in",
    works.FULL_READ: "a full datagram, in, reading addresses and properties",
}
THROUGH_GATEWAY = {
    "in bursts": (works.GATEWAY, works.LEAF),
    "1 ms apart": (works.GATEWAY_SPACED, works.LEAF_SPACED),
}
"""By title: a workload through the gateway, and the same through a leaf node of NATS."""
ON_DISK = (
    ("in bursts", works.DISK, "by default", works.DISK),
    ("in bursts", works.DISK, "with a sync for each message", works.SYNCED),
    ("one at a time", works.DISK_LONE, "by default", works.DISK_LONE),
    ("one at a time", works.DISK_LONE, "with a sync for each message", works.SYNCED_LONE),
)
"""The title and the workload of the broker on disk, and those of JetStream on files."""
ECHOES = {works.ECHO: "128 bytes", works.ECHO_64K: "64 KiB"}
ECHO_SERVERS = (ASYNCIO, ASYNCIO_SSL, TRIO, TRIO_SSL)
LOOPS = {TRIO: "Trio", UVLOOP: "uvloop"}
TASK_RIVALS = {TRIO: TRIO_TASKS, UVLOOP: AIOFASTNET}
"""The server with a task for each request that ztransport is compared with, on each event loop."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """A table row: the `figure` of a ztransport configuration, divided by the best of `bases`."""

    title: str
    cell: Cell
    base_title: str
    bases: Sequence[Cell]
    figure: rounds.Figure


def comparisons() -> Iterator[Comparison]:
    """Yield the rows that compare ztransport's configurations with their baselines."""
    for title, work in (("`sync` send", works.EACH), ("`sync` request", works.PING)):
        base = "pyzmq, per CPU second"
        yield Comparison(title, Cell(SYNC, work), base, [Cell(ZMQ, work)], rounds.per_cpu_second)
    yield from _comparisons_of_handlers()
    yield from _comparisons_of_wakeups()
    for title, work, placement, base_work in (
        ("1 request in flight", works.PING, CROSS, works.PING),
        ('1 request in flight, `idle="sleep"`', works.PING, SLEEP, works.PING),
        ("64 in flight", works.CALLS, CROSS, works.CALLS),
        ("64 in flight, `async def` handler", works.ASYNC, CROSS, works.CALLS),
        ("`await send`", works.EACH, CROSS, works.EACH),
        ("`await send` to `async for`", works.ITERATED, CROSS, works.ITERATED),
        ("1 MiB", works.BULK_1M, CROSS, works.BULK_1M),
    ):
        peers = [Cell(name, base_work) for name, entry in PEERS.items() if base_work in entry.works]
        for name, loop in LOOPS.items():
            cell = Cell(name, work, placement=placement)
            yield Comparison(f"{title}, {loop}", cell, "rate of {}", peers, rounds.rate)
    for name, loop in LOOPS.items():
        for cores, placement in (("one core", SAME), ("two cores", CROSS)):
            cell = Cell(name, works.SPREAD, placement=placement)
            title = f"256 connections, {cores}, {loop}"
            base = "picows, per server CPU second"
            peers = [replace(cell, contender=PICOWS)]
            yield Comparison(title, cell, base, peers, rounds.per_server_second)
    for name, loop in LOOPS.items():
        title = f"arrays of 100 MB, {loop}"
        base = "{}, per CPU second"
        cell = Cell(name, works.PARTS)
        peers = [Cell(SSL, works.PARTS)]
        yield Comparison(title, cell, base, peers, rounds.per_cpu_second)
    base = "a ZeroMQ proxy, per server CPU second"
    proxy = [Cell(ZMQ, works.FANOUT)]
    yield Comparison(
        "broker fan-out", Cell(TRIO, works.FANOUT), base, proxy, rounds.per_server_second
    )
    yield from _comparisons_with_nats()
    yield from _comparisons_on_disk()
    yield from _comparisons_with_tls()
    for title, (work, leaf) in THROUGH_GATEWAY.items():
        base = "JetStream behind a leaf node, per server CPU second"
        row = f"through a gateway, {title}"
        yield Comparison(row, Cell(TRIO, work), base, [Cell(NATS, leaf)], rounds.per_server_second)
    for ours, rival, titles in (
        (TRIO, NATS, {works.PARTITIONED: "`pubsub`, a topic of 16 partitions"}),
        (SYNC, NATS, BLOCKING_PUBSUB),
        (SYNC, ZMQ, BLOCKING),
        (SYNC, GRPC_SYNC, BLOCKING_STREAMS),
        (CODEC, MSGSPEC, DATAGRAMS),
    ):
        for work, title in titles.items():
            base = "{}, per client CPU second"
            peers = [Cell(rival, work)]
            yield Comparison(title, Cell(ours, work), base, peers, rounds.per_client_second)


def _comparisons_of_handlers() -> Iterator[Comparison]:
    for title, work in (
        ("`async def` handler", works.MANY_ASYNC),
        ("`async def` handler that sets a context variable", works.MANY_CONTEXT),
        ("`async def` handler that waits once", works.MANY_WAITS),
    ):
        for name, loop in LOOPS.items():
            base = "a synchronous one, per server CPU second"
            plain = [Cell(name, works.MANY)]
            cell = Cell(name, work)
            yield Comparison(f"{title}, {loop}", cell, base, plain, rounds.per_server_second)
    for work, title in WAITING.items():
        for name, loop in LOOPS.items():
            base = "tasks on {}, per server CPU second"
            rival = [Cell(TASK_RIVALS[name], work)]
            cell = Cell(name, work)
            row = f"handler that {title}, {loop}"
            yield Comparison(row, cell, base, rival, rounds.per_server_second)


def _comparisons_of_wakeups() -> Iterator[Comparison]:
    for work, (handler, rivals) in WAKING.items():
        base = "{}, per server CPU second"
        peers = [Cell(rival, work) for rival in rivals]
        for name, loop in LOOPS.items():
            title = f"one request for each wake-up, {handler}, {loop}"
            yield Comparison(title, Cell(name, work), base, peers, rounds.per_server_second)


def _comparisons_with_alternatives() -> Iterator[Comparison]:
    """Yield further baselines: HTTP, the rival with equal work, and safe mode."""
    for name, loop in LOOPS.items():
        for work in ALL_WORKS:
            title = f"{work}, {loop}"
            cell = Cell(name, work)
            for rivals in (HTTP, [RPC], [name + SAFE]):
                bases = [Cell(rival, work) for rival in rivals if work in CONTENDERS[rival].works]
                base = "{}, per server CPU second"
                yield Comparison(title, cell, base, bases, rounds.per_server_second)
            if work in AGAINST_HTTP:
                bases = [Cell(rival, work) for rival in HTTP]
                yield Comparison(title, cell, "rate of {}", bases, rounds.rate)


def _comparisons_with_nats() -> Iterator[Comparison]:
    for base, figure in (
        ("nats-server, per server CPU second", rounds.per_server_second),
        ("rate of nats-py", rounds.rate),
    ):
        for title, work, placement in (
            ("broker, streamed messages", works.STREAMED, CROSS),
            ("broker, confirmed messages", works.CONFIRMED, CROSS),
            ("broker, lone messages", works.LONE, CROSS),
            ('broker, lone messages, `idle="sleep"`', works.LONE, SLEEP),
            ("broker, lone messages 1 ms apart", works.SPACED, CROSS),
            ("broker, confirmed messages 1 ms apart", works.CONFIRMED_SPACED, CROSS),
            ("`pubsub`, a topic of 16 partitions", works.PARTITIONED, CROSS),
            ("`pubsub` through a gateway", works.GATEWAY, CROSS),
            ("through a gateway, lone messages 1 ms apart", works.GATEWAY_SPACED, CROSS),
        ):
            if figure is rounds.rate and work in works.WITH_PAUSES:
                continue  # The pause sets their rate.
            cell = Cell(TRIO, work, placement=placement)
            yield Comparison(title, cell, base, [Cell(NATS, work)], figure)


def _comparisons_on_disk() -> Iterator[Comparison]:
    for title, work, setting, rival_work in ON_DISK:
        row = f"broker on disk, {title}"
        base = f"JetStream {setting}, per server CPU second"
        rival = [Cell(NATS, rival_work)]
        yield Comparison(row, Cell(TRIO, work), base, rival, rounds.per_server_second)


def _comparisons_with_tls() -> Iterator[Comparison]:
    for work, size in ECHOES.items():
        for name in ECHO_SERVERS:
            title = f"echo of {size} in plaintext, {name}"
            base = "the same with TLS, per server CPU second"
            plain = Cell(name, work, PLAIN)
            yield Comparison(title, plain, base, [Cell(name, work)], rounds.per_server_second)


def samples_of(record: Record) -> Samples:
    """Load each configuration's samples from stored results, also the `--before` checkout's."""
    stored = rounds.loaded(record.get("cells_before", []), Cell)
    before = {replace(cell, is_before=True): cell_samples for cell, cell_samples in stored.items()}
    return rounds.loaded(record["cells"], Cell) | before


def speeds(samples: Samples) -> str:
    """Tabulate each contender's rate in the workloads of `COLUMNS`, with the best in bold."""
    names = [name for name in CONTENDERS if any(Cell(name, work) in samples for work in COLUMNS)]
    columns = []
    for work in COLUMNS:
        best = best_rate(samples, (Cell(name, work) for name in names), rounds.rate)
        rates = {name: rate(samples, Cell(name, work)) for name in names}
        columns.append(
            [
                f"**{rates[contender]}**" if Cell(contender, work) == best else rates[contender]
                for contender in names
            ]
        )
    rows = list(zip((CONTENDERS[name].title for name in names), *columns, strict=True))
    return markdown.table(["per second, encrypted", *COLUMNS.values()], rows)


def _checkouts(samples: Samples) -> dict[int, str]:
    """Return the title of each `--before` checkout, by its number."""
    numbers = sorted({cell.checkout for cell in samples if cell.is_before})
    if len(numbers) == 1:
        return {numbers[0]: "before"}
    return {number: f"before {number + 1}" for number in numbers}


def ratios(samples: Samples) -> str:
    """Tabulate ztransport's ratios to its baselines, for the `--before` checkouts too."""
    checkouts = _checkouts(samples)

    def samples_by_build(cell: Cell) -> list[list[Sample]]:
        cells = [*(earlier(cell, checkout) for checkout in checkouts), cell]
        return [samples.get(build_cell, []) for build_cell in cells]

    rows = []
    for comparison in (*comparisons(), *_comparisons_with_alternatives()):
        base = best_rate(samples, comparison.bases, comparison.figure)
        if base is None or comparison.cell not in samples:
            continue
        rival = CONTENDERS[base.contender].title.split(",")[0]
        row = [comparison.title, comparison.base_title.format(rival)]
        for over, under in zip(
            samples_by_build(comparison.cell), samples_by_build(base), strict=True
        ):
            row.append(ratio_text(rounds.ratio(over, under, comparison.figure)))
        rows.append(row)
    if (idle := Cell(TRIO, works.KEEPALIVE)) in samples:
        shares = map(percent, samples_by_build(idle))
        rows.append(["10,000 idle connections, server's CPU time", "one core", *shares])
    titles = [*checkouts.values(), "now" if checkouts else "ratio"]
    return markdown.table(["work", "divided by", *titles], rows) if rows else ""


def details(samples: Samples) -> str:
    """Tabulate each configuration's rate, latency and CPU time, and any change since `--before`."""
    checkouts = _checkouts(samples)
    headers = ["work", "contender", "rate", "p50 µs", "p99 µs", "CPU µs", "other"]
    headers += [f"{figure} ÷ {title}" for title in checkouts.values() for figure in ("rate", "CPU")]
    rows = []
    for cell, current in samples.items():
        if cell.is_before:
            continue
        conditions = [cell.work, cell.security]
        if cell.placement != CROSS:
            conditions.append(cell.placement)
        row = [", ".join(conditions), cell.contender, rate(samples, cell, interval=True)]
        row += [
            _median(current, attrgetter("p50_us"), 0),
            _median(current, attrgetter("p99_us"), 0) if rounds.has_p99(current) else NONE,
            f"{cpu_micros(current, 'client_cpu_s')} + {cpu_micros(current, 'server_cpu_s')}",
            extra(current),
        ]
        for checkout in checkouts:
            before = samples.get(replace(cell, is_before=True, checkout=checkout), [])
            row += [ratio_text(rounds.ratio(current, before, rounds.rate))]
            row += [ratio_text(rounds.ratio(before, current, rounds.per_cpu_second))]
        rows.append(row)
    return markdown.table(headers, rows)


def best_rate(samples: Samples, cells: Iterable[Cell], figure: rounds.Figure) -> Cell | None:
    """Return the cell with the highest median of `figure`; None if none was measured."""
    levels = {cell: rounds.level(samples.get(cell, []), figure) for cell in cells}
    medians = {cell: level.median for cell, level in levels.items() if level is not None}
    return max(medians, key=medians.__getitem__, default=None)


def rate(samples: Samples, cell: Cell, *, interval: bool = False) -> str:
    """Format a cell's messages a second, or its bytes a second for bulk work."""
    work = ALL_WORKS[cell.work]
    scale = work.payload_bytes if work.is_bulk else 1
    estimate = rounds.level(samples.get(cell, []), lambda sample: rounds.rate(sample) * scale)
    return rate_text(estimate) if interval or estimate is None else quantities(estimate)[0]


def rate_text(found: Estimate | None) -> str:
    """Format a rate with its confidence interval."""
    return NONE if found is None else "{} [{} – {}]".format(*quantities(found))


def ratio_text(found: Estimate | None) -> str:
    """Format a ratio with its confidence interval."""
    return NONE if found is None else "{} [{} – {}]".format(*words.supported_interval(found))


def percent(samples: list[Sample]) -> str:
    """Format the server's CPU time in percent of one core, with its confidence interval."""
    if (estimate := rounds.level(samples, rounds.server_percent)) is None:
        return NONE
    return "{} % [{} – {}]".format(*words.supported_interval(estimate))


def _median(samples: list[Sample], figure: rounds.Figure, digits: int) -> str:
    estimate = rounds.level(samples, figure)
    return NONE if estimate is None else f"{estimate.median:.{digits}f}"


def cpu_micros(samples: list[Sample], name: str) -> str:
    """Format the median CPU µs per message; `name` is the client's or the server's CPU field."""

    def micros_per_message(sample: Sample) -> float:
        if not sample.count:
            return 0
        cpu_s = getattr(sample, name) or 0
        return cpu_s * 1e6 / sample.count

    estimate = rounds.level(samples, micros_per_message)
    return NONE if estimate is None else words.supported(estimate).replace(",", "")


def extra(samples: list[Sample]) -> str:
    """Format the medians of a workload's additional figures, such as memory per connection."""

    def median(name: str) -> str:
        return _median(samples, lambda sample: sample.extra[name], 1)

    return ", ".join(f"{name} {median(name)}" for name in samples[0].extra)
