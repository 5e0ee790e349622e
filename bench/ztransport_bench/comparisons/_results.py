"""The README's table and the results page's sections: a sentence and a table each."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.plan.variants import TWINS
from ztransport_bench.report import (
    _added,
    _choice,
    _cores,
    _ladder,
    _unbroken,
    budget,
    conditions,
    overview,
    words,
)
from ztransport_bench.report.markdown import grid_text, table
from ztransport_bench.report.sweep import (
    CLUSTER_JSON,
    CLUSTER_LARGE,
    CLUSTER_PUBLISH,
    Sweep,
    main_sweep,
    sweep_of,
)

QUESTIONS = {
    "handler": (CLUSTER_JSON, "request"),
    "large": (CLUSTER_LARGE, "request"),
    "publishing": (CLUSTER_PUBLISH, "message"),
    "connections": (overview.CONNECT, "connection"),
}
"""The page's marks for the other workloads of a default run, and what each of those counts."""


def first_screen(summary: Summary) -> list[str]:
    """Return the README's paragraphs: the main setups, the verdict and the conditions."""
    sweep, large = main_sweep(summary), sweep_of(summary, CLUSTER_LARGE)
    names = [name for name in sweep.columns if name != st.MTLS]
    encrypted = sweep.candidates(names)
    choice = _choice.choose(sweep, encrypted)
    verdict = f"**{_choice.verdict(sweep, choice.best, encrypted)}**"
    remarks = [*_choice.at_large_size(choice, large, encrypted), *_load(sweep)]
    remarks += ["± is the 95 % interval.", _machine(summary, sweep)]
    return [_table(sweep, names, "request"), " ".join([verdict, *remarks])]


def question(sweep: Sweep, unit: str) -> list[str]:
    """Return the paragraphs for one workload: what each setup adds, and the table."""
    if not sweep.variants:
        return ["The published run did not measure this; `make bench` does."]
    limits = overview.generator_limits([sweep.closed], sweep) if sweep.closed else ""
    remarks = " ".join([*_load(sweep), limits]).strip()
    return [" ".join(_shares(sweep)), setups(sweep, unit), remarks]


def setups(sweep: Sweep, unit: str) -> str:
    """Tabulate a workload's costs for every setup that was measured, without the controls."""
    return _table(sweep, [name for name in sweep.variants if name not in TWINS], unit)


def ladder(summary: Summary) -> list[str]:
    """Return the paragraphs for a run of several rates: its answer, and each setup's limit."""
    sweep = main_sweep(summary)
    limits = grid_text(_ladder.limit_grid(summary, sweep, sweep.budget_s))
    paragraphs = [budget.recommendation(summary), limits, _unbroken.legend(sweep.rates)]
    return [text.replace("*", r"\*") for text in paragraphs if text]


def origin(summary: Summary) -> str:
    """Say how, where and with which proxies a run was measured."""
    manifest = summary.manifest
    commit = str(manifest["environment"].get("commit"))[:7]
    tools = [f"{one['version']} with {one['tls_library']}" for one in manifest["programs"].values()]
    command = f"Measured with `{conditions.command(manifest)}` at commit {commit}"
    proxies = f", against {words.listed(tools)}" if tools else ""
    return f"{command}{proxies}. {_machine(summary, main_sweep(summary))}"


def _machine(summary: Summary, sweep: Sweep) -> str:
    scenes = list(filter(None, (sweep.stated, sweep.closed)))
    return f"{_cores.with_latency(summary.manifest, scenes)} {conditions.line(summary)}"


def _load(sweep: Sweep) -> Iterator[str]:
    if sweep.stated:
        yield f"CPU time and latency are at {sweep.stated.rate:,.0f} {sweep.noun} a second."
    else:
        yield "CPU time is at full load."
    if any(scene and scene.rough for scene in (sweep.stated, sweep.closed)):
        yield "These figures include windows that other programs disturbed."


def _table(sweep: Sweep, names: Sequence[str], unit: str) -> str:
    columns = {"Setup": [words.way(name) for name in names]}
    if sweep.is_cluster:
        columns["Encrypts"] = [_hops(sweep, name) for name in names]
    for title, scene, metric in (
        (f"Server CPU per {unit}, µs", sweep.stated or sweep.closed, st.SERVER_CPU),
        ("Median latency, µs", sweep.stated, st.P50),
    ):
        if scene:
            columns[title] = [_added.cell(scene, name, metric) for name in names]
    if closed := sweep.closed:
        columns[f"{unit.title()}s/s at full load"] = [
            overview.change(closed, name) for name in names
        ]
    return table(list(columns), list(zip(*columns.values(), strict=True)))


def _hops(sweep: Sweep, variant: str) -> str:
    if not sweep.is_encrypted(variant):
        return "nothing"
    return "first hop" if sweep.has_plaintext_inside(variant) else "both hops"


def _shares(sweep: Sweep) -> Iterator[str]:
    """State each main setup's added CPU time as a share of plaintext's."""
    scene = sweep.stated or sweep.closed
    names = sweep.candidates([name for name in sweep.columns if name != st.MTLS])
    shares = [
        f"{found.share} with {'the ' * (name == sweep.mesh)}{words.way(name)}"
        for name in names
        if scene and (found := _choice.addition(scene, name, st.SERVER_CPU))
    ]
    if shares:
        yield f"Compared with plaintext, the servers' CPU time grows by {words.listed(shares)}."
