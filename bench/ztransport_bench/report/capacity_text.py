"""The sentences and tables on how much load each variant carries."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import intervals, terms
from ztransport_bench.analysis.decision import Capacity, Decision, Evidence
from ztransport_bench.analysis.sweep import Sweep
from ztransport_bench.report import remedies, sustained_load_notes, words, workload_tables
from ztransport_bench.report.words import UNKNOWN, Grid

UNCLEAR = {
    intervals.TIE: "There is no measurable cost in capacity for {}.",
    intervals.INCONCLUSIVE: "The cost in capacity is inconclusive for {}: try more --blocks.",
}
LIMITS = {terms.GENERATOR_BEHIND: "load generator", terms.SHEDS: "shedding"}
STAIRCASE = (
    "At these rates three of four short windows pass, so some requests are late. They compare the "
    "variants and promise no p99. Rates drift with the machine more than shares do."
)
LADDER = "Every row is judged by short windows, which can hide a pause."


def within(sweep: Sweep) -> str:
    """Name the budget, as the end of a clause; empty if there is none."""
    return f" with p99 within {words.duration(1e6 * sweep.budget_s)}" if sweep.budget_s else ""


def shares(decision: Decision) -> Iterator[str]:
    """State the recommended variant's share of capacity, and name those that show no difference."""
    findings, baseline = decision._evidence.findings, words.way(decision._evidence.sweep.baseline)
    for name in decision.recommended[:1]:
        if name in findings:
            part = share(decision.capacity[name])
            yield f"The capacity of {words.named(name)} is {part} of {baseline}'s."
    for finding, sentence in UNCLEAR.items():
        if names := [words.named(name) for name in findings if findings[name] == finding]:
            yield sentence.format(words.listed(names))


def share(capacity: Capacity) -> str:
    """Format a share of the baseline's capacity, with its bounds if it has both."""
    if capacity.share is None:
        return UNKNOWN
    low, high = capacity.share_low, capacity.share_high
    bounds = f" ({100 * low:,.0f} to {100 * high:,.0f})" if low and high and low < high else ""
    return f"{100 * capacity.share:,.0f} %{bounds}"


def cells(capacity: Capacity | None) -> list[str]:
    """Format a capacity's rate and share."""
    if capacity is None or capacity.rate is None:
        return ["none" if capacity else UNKNOWN, UNKNOWN]
    return [words.count(capacity.rate), share(capacity)]


def limit(decision: Decision, variant: str) -> Iterator[str]:
    """State a variant's highest listed rate, and whether noise decided it."""
    sweep, trials = decision._evidence.sweep, decision._evidence.trials[variant]
    if sweep._steps or trials.refutation or trials.rejection or not trials.passed_rate:
        return
    failure = "no higher one was offered"
    if trials.failed:
        failure = f"{trials.failed.rate:,.0f}/s failed ({words.reason(trials.failed.failure)})"
    highest = f"{trials.passed_rate:,.0f} {sweep.noun} a second"
    yield f"Its highest rate{within(sweep)} in short windows is {highest}; {failure}."
    if noisy := trials.noisy:
        cause = f"{noisy.rate:,.0f}/s is uncertain ({words.reason(noisy.doubt)})"
        if noisy.rate < trials.passed_rate:
            cause = f"the lower rate of {noisy.rate:,.0f}/s failed ({words.reason(noisy.failure)})"
        yield f"Noise decided that: {cause}, so another run may find a different limit."


def planning(decision: Decision, variant: str) -> Iterator[str]:
    """State the rate to plan with, and the sustained load that it rests on."""
    sweep, trials = decision._evidence.sweep, decision._evidence.trials[variant]
    name = words.named(variant)
    if trials.sustained_rate:
        yield f"Plan with {trials.sustained_rate:,.0f} {sweep.noun} a second for {name}."
    elif trials.rejection:
        yield f"No rate to plan with for {name}: it {words.reason(trials.rejection)}."
    elif trials.refutation:
        lower = remedies.rate(trials.sustained[0].rate / 2, is_ladder=bool(sweep._steps))
        yield f"No rate is shown to pass{within(sweep)} for {name}."
        yield f"No rate to plan with: sustained load failed. Look for pauses, or try {lower}."
    elif decision.capacity[variant].rate:
        yield f"No rate to plan with for {name}: no sustained load has passed."
        yield "Short windows can hide a pause."
    else:
        yield f"No rate is shown to pass{within(sweep)} for {name}."
    yield from sustained_load_notes.observed(decision._evidence, variant)


def table(decision: Decision) -> Grid:
    """Tabulate each variant's capacity, all by the same test."""
    sweep = decision._evidence.sweep
    headers = [f"{sweep.noun}/s in short windows", "highest passed", "next failed", "decided by"]
    if sweep.is_searched:
        headers = ["capacity in short windows", "share (95 %)", f"{sweep.noun}/s", "limited by"]
    elif sweep._steps:
        headers = ["capacity in short windows", f"{sweep.noun}/s, at least"]
    names = sweep.by_choice(decision.capacity)
    return Grid(headers, [[words.way(name), *_row(decision, name)] for name in names])


def _row(decision: Decision, variant: str) -> list[str]:
    sweep, trials = decision._evidence.sweep, decision._evidence.trials[variant]
    if sweep.is_searched:
        rate = words.supported(trials.searched, 2) if trials.searched else "none"
        cause = trials.limited_by or "nothing failed"
        return [share(decision.capacity[variant]), rate, LIMITS.get(cause, cause)]
    if sweep._steps:
        return cells(decision.capacity[variant])[:1]
    rates = trials.passed_rate, trials.failed and trials.failed.rate
    failure = trials.failed.failure if trials.failed else None
    cause = "noise" if trials.noisy else words.reason(failure)
    return [*(f"{rate:,.0f}" if rate else "none" for rate in rates), LIMITS.get(cause, cause)]


def remark(sweep: Sweep) -> str:
    """Say how to read the `table`."""
    text = STAIRCASE if sweep.is_searched else LADDER
    return (
        f"{text} The budget was {words.duration(1e6 * sweep.budget_s)}." if sweep.budget_s else text
    )


def p99_by_rate(evidence: Evidence) -> Grid:
    """Tabulate the p99 of all requests in the short windows, with a row for each offered rate."""
    names = [name for name in evidence.sweep.shown if name in evidence.trials]
    rows = {scene.rate: dict.fromkeys(names, UNKNOWN) for scene in evidence.sweep.rates}
    for name in names:
        for trial in evidence.trials[name].short:
            rows[trial.rate][name] = words.reason(trial.fault) or words.duration(trial.tail.p99_us)
    headers = ["p99 in short windows at", *workload_tables.headings(evidence.sweep, names)]
    return Grid(headers, [[f"{rate:,.0f}/s", *row.values()] for rate, row in rows.items()])
