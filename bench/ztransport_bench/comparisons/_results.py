"""The README's table and the results page's sections: a sentence and a table each."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Summary
from ztransport_bench.comparisons import _answers
from ztransport_bench.plan.variants import TWINS
from ztransport_bench.report import (
    _added,
    _choice,
    _cores,
    _ladder,
    _unbroken,
    conditions,
    markdown,
    overview,
    words,
)
from ztransport_bench.report.sweep import (
    CLUSTER_JSON,
    CLUSTER_LARGE,
    CLUSTER_PUBLISH,
    Sweep,
    main_sweep,
    sweep_of,
)

QUESTIONS = {
    "handler": (CLUSTER_JSON, "request", _answers.handler),
    "large": (CLUSTER_LARGE, "request", _answers.large),
    "publishing": (CLUSTER_PUBLISH, "message", _answers.publishing),
    "connections": (overview.CONNECT, "connection", _answers.connections),
}
"""A default run's other workloads by their mark on the page, with their units and answers."""


def first_screen(summary: Summary) -> list[str]:
    """Return the README's paragraphs: the main setups, the verdict and the conditions."""
    sweep, large = main_sweep(summary), sweep_of(summary, CLUSTER_LARGE)
    names = [name for name in sweep.columns if name != st.MTLS]
    at_size = (f"At 64 KiB, {text}" for text in _answers.proxy_instead(large))
    remarks = [*_load(sweep, "request"), *_machine(summary), *_disturbance(summary)]
    return [_table(sweep, names), " ".join([_answers.cheapest(sweep), *at_size]), " ".join(remarks)]


def question(sweep: Sweep, unit: str, answer: Callable[[Sweep], Iterator[str]]) -> list[str]:
    """Return the paragraphs for one workload: its answer, and the table."""
    if not sweep.variants:
        return ["The published run did not measure this; `make bench` does."]
    return [" ".join(answer(sweep)), *setups(sweep, unit)]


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
    limits = _ladder.limits(summary, sweep, sweep.budget_s)
    priced, leaders = _ladder._leaders(summary, sweep, sweep.budget_s)
    best = _choice.choose(priced, leaders).best
    limit = limits[best[0]]
    if limit.passed and not limit.is_refuted:
        subject = _choice._capitalised(_answers.name(best[0])) if best[1:] else "It"
        carried = f"carries {limit.rate:,.0f} {sweep.noun} a second within the budget"
        answer = f"{_choice.verdict(priced, best, best)} {subject} {carried}."
    else:
        answer = f"No rate is shown to fit the budget with {_answers.name(best[0])}."
    headers = ["Setup", "Highest rate that passed", "Next rate", "Why that failed"]
    table = markdown._table(headers, [*map(_limit_row, limits.values())], text_columns=(0, 3))
    remarks = [*_unbroken.observed(sweep, best[0])]
    rest = "The other figures" if remarks else "These figures"
    remarks.append(f"{rest} come from short windows of load, which can hide a pause.")
    if any(scene.rough for scene in summary.scenes):
        remarks.append("Other programs disturbed some of those windows.")
    if unsure := [_answers.name(name) for name, own in limits.items() if own.noise]:
        names = "every setup" if len(unsure) == len(limits) else words.listed(unsure)
        remarks.append(f"Because of noise, another run may find a different limit for {names}.")
    return [answer, table, " ".join(remarks)]


def _limit_row(limit: _ladder.Limit) -> list[str]:
    passed = f"{limit.rate:,.0f}/s" if limit.passed and not limit.is_refuted else "none"
    step = limit.failed
    reason = ((step and step.failure) or "").replace("p99", "the p99 was")
    failed = [f"{step.rate:,.0f}/s", reason] if step else ["not offered", ""]
    return [words.way(limit.variant), passed, *failed]


def origin(summary: Summary) -> str:
    """Say how to repeat a run, and whether it was disturbed or cut short."""
    commit = str(summary.manifest["environment"].get("commit"))[:7]
    command = f"Measured with `{conditions.command(summary.manifest)}` at commit {commit}."
    return " ".join([command, *_disturbance(summary), *conditions._of_length(summary)])


def surroundings(summary: Summary) -> str:
    """Describe a run's cores, network, cipher and proxies."""
    manifest, sentences = summary.manifest, [*_machine(summary)]
    if suite := (manifest["negotiated"] or {}).get("cipher_suite"):
        sentences.append(f"The cipher was {conditions.CIPHERS.get(suite, suite)}.")
    return " ".join([*sentences, *proxies(summary)])


def proxies(summary: Summary) -> Iterator[str]:
    """Name the versions of a run's proxies."""
    programs = summary.manifest["programs"].values()
    if tools := [f"{one['version']} with {one['tls_library']}" for one in programs]:
        yield f"The proxies ran {words.listed(tools)}."


def _machine(summary: Summary) -> Iterator[str]:
    manifest, sweep = summary.manifest, main_sweep(summary)
    if manifest.get("hosts") or manifest["scenario"].get("emulated_rtt_s"):
        yield conditions.line(summary)
    else:
        processor = conditions.processor(manifest["environment"])
        yield f"Everything ran over loopback on one {processor}."
    scenes = list(filter(None, (sweep.stated, sweep.closed)))
    yield _cores.sentences(manifest, scenes)
    if any(_cores.is_shared(manifest, scene) for scene in scenes):
        yield "A proxy with its own core would cost less latency and throughput."


def _disturbance(summary: Summary) -> Iterator[str]:
    if summary.throttled:
        yield "A CPU quota throttled the run."
    elif conditions._is_busy(summary):
        yield "The machine was busy."


def _load(sweep: Sweep, unit: str) -> Iterator[str]:
    """Name the loads of a table's columns, and anything that casts doubt on them."""
    rows = [costs for scene in (sweep.stated, sweep.closed) if scene for costs in scene.costs]
    held = max(costs.in_flight or 0 for costs in rows)
    full = f"with {held:,} in flight" if held else "at full load"
    if sweep.stated:
        rate = f"at {sweep.stated.rate:,.0f} a second"
        yield f"CPU time and latency are per {unit} {rate}, and throughput is measured {full}."
    else:
        yield f"CPU time per {unit} and throughput are both measured {full}."
    if any(costs.rough for costs in rows):
        yield "These figures include windows that other programs disturbed."
    if lost := sum(costs.failed + costs.unfinished for costs in rows):
        yield f"**{lost:,} failed or got no reply.**"


def _table(sweep: Sweep, names: Sequence[str]) -> str:
    columns = {"Setup": [words.way(name) for name in names]}
    if sweep.is_cluster:
        columns["Encrypts"] = [_hops(sweep, name) for name in names]
    texts = range(len(columns))
    for title, scene, metric in (
        ("Server CPU, µs", sweep.stated or sweep.closed, st.SERVER_CPU),
        ("Median latency, µs", sweep.stated, st.P50),
    ):
        if scene:
            columns[title] = [_added.cell(scene, name, metric) for name in names]
    if closed := sweep.closed:
        rates = (overview.change(closed, name) + "/s" * (name == st.PLAIN) for name in names)
        columns["Throughput"] = list(rates)
    return markdown._table(list(columns), list(zip(*columns.values(), strict=True)), texts)


def _hops(sweep: Sweep, variant: str) -> str:
    if not sweep.is_encrypted(variant):
        return "nothing"
    return "first hop" if sweep.has_plaintext_inside(variant) else "both hops"
