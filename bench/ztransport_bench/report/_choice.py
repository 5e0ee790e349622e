"""Chooses among the variants that carry a load, and says what the choice costs there.

The paired comparison of the server side's CPU time at the stated rate decides. In a tie, a variant
with a plaintext inner hop loses, and then full load decides. TLS and mutual TLS in the process are
one answer.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ztransport_bench.analysis import intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Scene
from ztransport_bench.plan.variants import EDGE
from ztransport_bench.report import _added, overview, words
from ztransport_bench.report.sweep import Sweep, paired

IN_PROCESS = (st.TLS, st.MTLS)
EXPOSED = "with plaintext behind it"


class Choice(NamedTuple):
    """The cheapest variants, and those that tied with them but have a plaintext inner hop."""

    best: list[str]
    exposed: list[str]


def choose(sweep: Sweep, able: Sequence[str]) -> Choice:
    """Choose among the `able` variants, of which there must be one."""
    names = [name for name in able if name != st.MTLS or st.TLS not in able]
    if not (scenes := _decisive(sweep)):
        return Choice(names, [])
    tied = _cheapest(scenes[0], names)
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
    if scene := sweep.stated or sweep.closed:
        yield from _costs(sweep, scene, best[0], subject)
    if exposed:
        names = words.listed([words.way(name) for name in exposed])
        yield f"The encrypted inner hop breaks a tie with {names}."


def verdict(sweep: Sweep, best: Sequence[str], able: Sequence[str]) -> str:
    """Name the `best` of the `able` variants."""
    if best[1:] and not _decisive(sweep):
        return f"Too few repetitions to choose between {' and '.join(map(words.way, best))}."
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
    if not (own := _figures(scene, chosen)):
        for name in (name for name in rivals if _saving(scene, chosen, name)):
            share = words.percent(_saving(scene, chosen, name))
            yield f"{load} {subject} needs {share} less server CPU time than {_named(sweep, name)}."
        return
    cpu = f"{load} {subject} adds {own[0]} of server CPU time to a {sweep.noun[:-1]}"
    yield f"{cpu}, and {own[1]} to the median latency." if own[1:] else f"{cpu}."
    for name in rivals:
        if theirs := _figures(scene, name)[: len(own)]:
            rival = _named(sweep, name)
            yield f"{rival[0].upper()}{rival[1:]} adds {' and '.join(theirs)}."
    if own[1:] and (proxy or sweep.mesh) and sweep.proxy_shares_core:
        yield "The proxies share a core with the servers, which adds latency."


def _figures(scene: Scene, variant: str) -> list[str]:
    """Format a variant's added CPU time, and then its added latency, as far as they are known."""
    if (cpu := overview.added(scene, variant)) == words.UNKNOWN:
        return []
    latency = _added.of(scene, variant, st.P50)
    return [cpu, f"{_added.text(latency, '')} µs"] if latency else [cpu]


def at_large_size(main: Choice, large: Sweep, able: Sequence[str]) -> Iterator[str]:
    """Say so if requests of 64 KiB change the choice. `able` are the variants that carry them."""
    if not able or not _decisive(large):
        return
    best, exposed = choose(large, able)
    if best != main.best:
        yield f"For requests of 64 KiB, use {' or '.join(_named(large, name) for name in best)}."
    elif tied := [words.way(name) for name in exposed if name not in main.exposed]:
        yield f"At 64 KiB, only the encrypted inner hop breaks a tie with {words.listed(tied)}."
