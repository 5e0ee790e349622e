"""Formats a record of the Zeebe comparison as Markdown tables of rates and ratios."""

from __future__ import annotations

import math
from collections.abc import Iterator
from operator import attrgetter

from comparisons import commands
from comparisons.contenders import protocol as works
from comparisons.contenders import rounds
from comparisons.contenders.processes import TLS
from comparisons.contenders.protocol import Sample
from comparisons.contenders.tables import ratio_text
from comparisons.zeebe.plan import OWN, REAL, SECURITIES, TITLES, WORKS, Cell
from ztransport_bench.record import Record
from ztransport_bench.report.format.markdown import quantities, table
from ztransport_bench.report.format.words import supported_interval

MARK = "bench/zeebe"
"""The name in the two HTML comments between which a page keeps the generated tables."""
NOTE = """\
Each cell has the calls per second, and p50 / p99 in µs, as medians over the rounds. A row names the
message size and the calls in flight; replies are as long as requests. Zeebe replies on its I/O
thread, and makes the next call on the thread that delivers the reply. ztransport's handlers and
callers are Python. With `idle="spin"`, ztransport busy-polls for up to 150 µs before it sleeps;
Zeebe never does. {idle}\
The key exchange is X25519MLKEM768 for ztransport and X25519 for Zeebe."""

IDLE_NOTES = {
    "sleep": "",
    "adaptive": """\
The other rows use the default, `idle="adaptive"`, which busy-polls
for up to 100 µs, and only during ping-pong traffic. """,
}
"""The table's note for each default idle strategy. Stored results that name none used "sleep"."""

_OVERVIEW = {
    works.PING: "128 bytes, 1 in flight",
    works.PING_SLEEP: '128 bytes, 1 in flight, `idle="sleep"`',
    works.CALLS: "128 bytes, 64 in flight",
    works.CALLS_64K: "64 KiB, 16 in flight",
    works.CALLS_1M: "1 MiB, 4 in flight",
    works.CONNECT: "128 bytes, each on a new connection",
}


def tables(record: Record) -> str:
    """Format all tables of a record, with the notes that explain them."""
    samples = rounds.loaded(record["cells"], Cell)
    parts = [*_notes(record), *(_figures(samples, security) for security in SECURITIES)]
    parts += ["Calls per second and p99, divided by Zeebe's (medians of the per-round ratios):"]
    parts += [_ratios(samples, security) for security in SECURITIES]
    return "\n\n".join(parts)


def overview(record: Record) -> str:
    """Format the documentation's table: Zeebe's rates over TLS, and ours over the same protocol."""
    samples = rounds.loaded(record["cells"], Cell)
    rows = []
    for work, title in _OVERVIEW.items():
        base, *ours = (
            samples.get(Cell(name, work, TLS), []) for name in (REAL, "codec-trio", "codec-uvloop")
        )
        if rate := rounds.level(base, rounds.rate):
            ratios = (
                ratio_text(rounds.ratio(our_samples, base, rounds.rate)) for our_samples in ours
            )
            rows.append([title, quantities(rate)[0], *ratios])
    headers = ["Workload", "Zeebe's requests per second", "Trio ÷ Zeebe", "uvloop ÷ Zeebe"]
    return f"{table(headers, rows)}\n\n{_measured_as(record)}"


def page(text: str, shown: str) -> str:
    """Replace the tables in a page's text. Raises ValueError if it lacks the `MARK` comments."""
    begin = f"<!-- {MARK} begin -->\n"
    end = f"<!-- {MARK} end -->"
    head, opened, rest = text.partition(begin)
    _, closed, tail = rest.partition(end)
    if not (opened and closed):
        raise ValueError(f"the page has no {begin.strip()} and {end}")
    return f"{head}{begin}{shown}\n{end}{tail}"


def behind(record: Record) -> list[str]:
    """List the TLS rows in which ztransport under Trio does not beat Zeebe in rate and p99."""
    samples = rounds.loaded(record["cells"], Cell)
    return [
        f"{WORKS[cell.work]}, {TITLES[cell.contender]}: {calls:.2f} × calls, {_factor(p99)} × p99"
        for cell, calls, p99 in _compare_with_zeebe(samples)
        if cell.security == TLS and cell.contender.endswith("trio") and (calls <= 1 or p99 >= 1)
    ]


def _notes(record: Record) -> list[str]:
    idle = IDLE_NOTES[record.get("idle", "sleep")]
    return [_measured_as(record), NOTE.replace("{idle}", idle)]


def _measured_as(record: Record) -> str:
    command = commands.for_make(record["command"])
    return (
        f"On {record['finished_at'][:10]}, `{command}` ran {record['rounds']} "
        f"interleaved rounds of {record['seconds']:g} s, with a core for each side. "
        f"Zeebe {record['zeebe']} ran on {record['java']}, after a warm-up of "
        f"{record['warmed_s']:.0f} s. Both systems had ECDSA P-256 certificates "
        f"({record['negotiated']})."
    )


def _figures(samples: dict[Cell, list[Sample]], security: str) -> str:
    rows = []
    for work, title in _works(samples, security):
        cells = [_figure(samples.get(Cell(contender, work, security), [])) for contender in TITLES]
        rows.append([title, *cells])
    return table([SECURITIES[security], *TITLES.values()], rows)


def _figure(samples: list[Sample]) -> str:
    if (estimate := rounds.level(samples, rounds.rate)) is None:
        return "–"
    rate = quantities(estimate)[0]
    p99 = _median(samples, "p99_us") if rounds.has_p99(samples) else "–"
    return f"{rate} ({_median(samples, 'p50_us')} / {p99})"


def _factor(ratio: float) -> str:
    return "–" if math.isinf(ratio) else f"{ratio:.2f}"


def _ratios(samples: dict[Cell, list[Sample]], security: str) -> str:
    texts = {
        cell: f"{calls:.2f}, {_factor(p99)}" for cell, calls, p99 in _compare_with_zeebe(samples)
    }
    rows = []
    for work, title in _works(samples, security):
        row = [texts.get(Cell(contender, work, security), "–") for contender in OWN]
        rows.append([title, *row])
    return table([f"÷ {SECURITIES[security]}", *(TITLES[contender] for contender in OWN)], rows)


def _compare_with_zeebe(samples: dict[Cell, list[Sample]]) -> Iterator[tuple[Cell, float, float]]:
    """Yield each ztransport configuration with its rate and p99, both divided by real Zeebe's."""
    for cell, our_samples in samples.items():
        base = samples.get(Cell(REAL, cell.work, cell.security))
        if cell.contender == REAL or not base:
            continue
        calls, p99 = (
            rounds.ratio(our_samples, base, figure)
            for figure in (rounds.rate, attrgetter("p99_us"))
        )
        p99 = p99 if rounds.has_p99([*our_samples, *base]) else None
        yield cell, calls.median if calls else 0.0, p99.median if p99 else math.inf


def _works(samples: dict[Cell, list[Sample]], security: str) -> list[tuple[str, str]]:
    measured = {cell.work for cell in samples if cell.security == security}
    return [(work, title) for work, title in WORKS.items() if work in measured]


def _median(samples: list[Sample], name: str) -> str:
    """Format a latency percentile's median over the repetitions; a dash with too few calls."""
    estimate = rounds.level(samples, attrgetter(name))
    return "–" if estimate is None else supported_interval(estimate)[0]
