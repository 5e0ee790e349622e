"""Chooses among the variants that carry a load, and says what the choice costs there.

The paired comparison of the server side's CPU time at the stated rate decides. In a tie, a variant
with a plaintext inner hop loses, and then full load decides. It also decides if all variants fill
their core at the stated rate. TLS and mutual TLS in the process are one answer.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ztransport_bench.analysis import intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene
from ztransport_bench.plan.variants import EDGE
from ztransport_bench.report import _added, words
from ztransport_bench.report.sweep import Sweep, paired

IN_PROCESS = (st.TLS, st.MTLS)
EXPOSED = "with plaintext behind it"


class Choice(NamedTuple):
    """The cheapest variants, and those that tied with them but have a plaintext inner hop."""

    best: list[str]
    exposed: list[str]


def choose(sweep: Sweep, able: Sequence[str]) -> Choice:
    """Choose among the `able` variants."""
    names = [name for name in able if name != st.MTLS or st.TLS not in able]
    if not (scenes := _decisive(sweep)):
        return Choice(names, [])
    rows = filter(None, map(scenes[0].of, names))
    is_full = all(costs.server_is_saturated for costs in rows)
    tied = _cheapest(scenes[-1 if is_full else 0], names)
    kept = [name for name in tied if not sweep.has_plaintext_inside(name)] or tied
    return Choice(_cheapest(scenes[-1], kept), [name for name in tied if name not in kept])


def _decisive(sweep: Sweep) -> list[Scene]:
    """List the results that have enough blocks for a verdict, the stated rate's first."""
    scenes = filter(None, (sweep.stated, sweep.closed))
    return [scene for scene in scenes if any(own.ratio.has_verdict for own in scene.comparisons)]


def _cheapest(scene: Scene, names: list[str]) -> list[str]:
    return [own for own in names if not any(_saving(scene, other, own) for other in names)] or names


def _saving(scene: Scene, own: str, other: str) -> float:
    """The share of `other`'s server CPU time that `own` saves; 0 unless that is significant."""
    found = paired(scene, own, other, st.SERVER_CPU) if own != other else None
    if found is None or found.finding != intervals.DIFFERENCE:
        return 0.0
    return max(0.0, 1 - found.ratio.median)


def reasons(sweep: Sweep, choice: Choice) -> Iterator[str]:
    """State the cost of the choice, and that of the alternatives."""
    best, exposed = choice
    subject = _named(sweep, best[0]) if best[1:] else "it"
    scenes = filter(None, (sweep.stated, sweep.closed))
    if scene := next((own for own in scenes if _added.is_comparable(own, st.SERVER_CPU)), None):
        yield from _costs(sweep, scene, best[0], subject)
    if exposed:
        yield _capitalised(_tie(exposed))


def _tie(exposed: Sequence[str]) -> str:
    names = words.listed([words.way(name) for name in exposed])
    need, leave = ("need", "leave") if exposed[1:] else ("needs", "leaves")
    return f"{names} {need} about the same CPU time, but {leave} the hop to the broker unencrypted."


def _capitalised(text: str) -> str:
    return text[0].upper() + text[1:]


def verdict(sweep: Sweep, best: Sequence[str], able: Sequence[str]) -> str:
    """Name the `best` of the `able` variants."""
    if best[1:] and not _decisive(sweep):
        return f"Too few repetitions to choose between {words.listed([*map(words.way, best)])}."
    names = " or ".join(_named(sweep, name) for name in best)
    if best[1:]:
        return f"Use {names}: this run shows no difference in their server CPU time."
    if sweep.is_cluster and best[0] in IN_PROCESS:
        names = f"{names} on every hop"
    if best[0] == st.TLS and st.MTLS in able:
        return f"Use {names}, with or without client certificates."
    return f"Use {names}."


def _named(sweep: Sweep, variant: str) -> str:
    if sweep.is_cluster and sweep.has_plaintext_inside(variant):
        return f"{words.way(variant)} {EXPOSED}"
    is_mesh = variant.startswith(st.PROXY_SIDECARS)
    return f"the {words.way(variant)}" if is_mesh else words.way(variant)


def _costs(sweep: Sweep, scene: Scene, chosen: str, subject: str) -> Iterator[str]:
    """State what the choice and its alternatives add under one load, which the text names."""
    load = f"At {scene.rate:,.0f} {sweep.noun} a second" if scene.rate else "At full load"
    proxy = sweep.proxies[0] or sweep.proxies[1] or sweep.best(EDGE)
    rivals = [name for name in (sweep.best(st.TLS), proxy, sweep.mesh) if name and name != chosen]
    if not (cpu := addition(scene, chosen, st.SERVER_CPU)):
        for name in (name for name in rivals if _saving(scene, chosen, name)):
            share = words.percent(_saving(scene, chosen, name))
            yield f"{load} {subject} needs {share} less server CPU time than {_named(sweep, name)}."
        return
    yield (
        f"{load} {subject} adds {cpu.amount} of server CPU time to a {sweep.noun[:-1]}: "
        f"{cpu.share} on top of plaintext's {cpu.base}."
    )
    if latency := addition(scene, chosen, st.P50):
        yield f"It adds {latency.amount} to a median latency of {latency.base}."
    # Beside a verdict on the tail, the screen has no space to repeat the rivals' rows.
    has_verdict = any(costs.unbroken for own in sweep.rates for costs in own.costs)
    for name in () if has_verdict else rivals:
        if theirs := addition(scene, name, st.SERVER_CPU):
            rival = _capitalised(_named(sweep, name))
            yield f"{rival} adds {theirs.amount} of CPU time ({theirs.share})."


class Addition(NamedTuple):
    """What a variant adds, plaintext's own figure, and the former's share of the latter."""

    amount: str
    base: str
    share: str


def addition(scene: Scene, variant: str, metric: str) -> Addition | None:
    """Format what a variant adds to plaintext; None if they cannot be compared."""
    more, base = _added.of(scene, variant, metric), _added.level(scene, st.PLAIN, metric)
    if more is None or base is None:
        return None
    share = words.signed(1 + more.median / base.median).removeprefix("+")
    plain = _added.cell(scene, st.PLAIN, metric)
    return Addition(f"{_added.text(more, '')} µs", f"{plain} µs", share)


def at_large_size(main: Choice, large: Sweep, able: Sequence[str]) -> Iterator[str]:
    """Say so if requests of 64 KiB change the choice. `able` are the variants that carry them."""
    if not able or not _decisive(large):
        return
    best, exposed = choose(large, able)
    if best != main.best:
        yield f"For requests of 64 KiB, use {' or '.join(_named(large, name) for name in best)}."
    elif tied := [name for name in exposed if name not in main.exposed]:
        yield f"At 64 KiB, {_tie(tied)}"
