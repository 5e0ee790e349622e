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
    remarks = [*_choice.at_large_size(choice, large, encrypted), *_load(sweep, "request")]
    remarks += ["± is the 95 % interval.", _machine(summary, sweep)]
    return [_table(sweep, names), " ".join([verdict, *remarks])]


def question(sweep: Sweep, unit: str) -> list[str]:
    """Return the paragraphs for one workload: what each setup adds, and the table."""
    if not sweep.variants:
        return ["The published run did not measure this; `make bench` does."]
    return [*_shares(sweep), *setups(sweep, unit)]


def setups(sweep: Sweep, unit: str) -> list[str]:
    """Return a workload's table of all setups but the controls, and the caption below it."""
    names, remarks = [name for name in sweep.variants if name not in TWINS], [*_load(sweep, unit)]
    bound = (
        name for name in names if sweep.closed and overview.is_generator_bound(sweep.closed, name)
    )
    if limited := words.listed([words.brief_way(name) for name in bound]):
        remarks.append(f"The load generator, not the server, limited the rate of {limited}.")
    return [_table(sweep, names), " ".join(remarks)]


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
    cores = _cores.sentences(summary.manifest, scenes)
    if any(_cores.is_shared(summary.manifest, scene) for scene in scenes):
        cores += " A proxy with its own core would cost less latency and throughput."
    return f"{cores} {conditions.line(summary)}"


def _load(sweep: Sweep, unit: str) -> Iterator[str]:
    """Name the loads of a table's columns, and anything that casts doubt on them."""
    rows = [costs for scene in (sweep.stated, sweep.closed) if scene for costs in scene.costs]
    if sweep.stated:
        yield f"CPU time and latency are for one {unit}, at {sweep.stated.rate:,.0f} a second."
    else:
        yield f"CPU time is for one {unit}, at full load."
    if held := max(costs.in_flight or 0 for costs in rows):
        yield f"Full load keeps {held:,} in flight."
    if any(costs.rough for costs in rows):
        yield "These figures include windows that other programs disturbed."
    if lost := sum(costs.failed + costs.unfinished for costs in rows):
        yield f"**{lost:,} failed or got no reply.**"


def _table(sweep: Sweep, names: Sequence[str]) -> str:
    columns = {"Setup": [words.way(name) for name in names]}
    if sweep.is_cluster:
        columns["Encrypts"] = [_hops(sweep, name) for name in names]
    for title, scene, metric in (
        ("Server CPU, µs", sweep.stated or sweep.closed, st.SERVER_CPU),
        ("Median latency, µs", sweep.stated, st.P50),
    ):
        if scene:
            columns[title] = [_added.cell(scene, name, metric) for name in names]
    if closed := sweep.closed:
        rates = (overview.change(closed, name) + "/s" * (name == st.PLAIN) for name in names)
        columns["Full load"] = list(rates)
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
