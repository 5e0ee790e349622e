"""The sentences and tables on how much load each variant carries."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.report.format import words
from ztransport_bench.report.format.words import UNKNOWN, Grid
from ztransport_bench.report.tables import workload_tables
from ztransport_bench.report.text import remedies, sustained_load_notes
from ztransport_bench.stats import intervals, terms
from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.verdict.judged import Capacity, Evidence, Judged

UNCLEAR = {
    intervals.TIE: "There is no measurable cost in capacity for {}.",
    intervals.INCONCLUSIVE: "The cost in capacity is inconclusive for {}: try more --blocks.",
}
LIMITS = {terms.GENERATOR_BEHIND: "load generator", terms.SHEDS: "shedding"}
STAIRCASE = (
    "At these rates three of four short windows pass, so some requests are late. They compare the "
    "variants and promise no p99. Rates drift with the machine more than shares do."
)
LISTED_RATES = "Every row is judged by short windows, which can hide a pause."


def within(sweep: Sweep) -> str:
    """Name the budget, as the end of a clause; empty if there is none."""
    return f" with p99 within {words.duration(1e6 * sweep.budget_s)}" if sweep.budget_s else ""


def shares(judged: Judged) -> Iterator[str]:
    """State the recommended variant's share of capacity, and name those that show no difference."""
    sweep = judged.evidence.sweep
    findings = judged.evidence.findings
    if judged.recommended and judged.recommended[0] in findings:
        best = judged.recommended[0]
        best_share = share(judged.capacity[best])
        baseline = words.way(sweep.baseline)
        if best_share != words.CANNOT_TELL:
            name = words.named(best, sweep.tls_owner)
            yield f"The capacity of {name} is {best_share} of {baseline}'s."
    for finding, sentence in UNCLEAR.items():
        names = [
            words.named(variant, sweep.tls_owner)
            for variant in findings
            if findings[variant] == finding
        ]
        if names:
            yield sentence.format(words.listed(names))


def share(capacity: Capacity) -> str:
    """Format a share of the baseline's capacity, with its bounds if it has both."""
    if capacity.share is None:
        return UNKNOWN
    text = f"{100 * capacity.share:,.0f} %"
    low = capacity.share_low
    high = capacity.share_high
    if low and high and high > words.SPAN_MAX * low:
        return words.CANNOT_TELL
    if low and high and low < high:
        text += f" ({100 * low:,.0f} to {100 * high:,.0f})"
    return text


def cells(capacity: Capacity | None) -> list[str]:
    """Format a capacity's rate and share."""
    if capacity is None:
        return [UNKNOWN, UNKNOWN]
    if capacity.rate is None:
        return ["none", UNKNOWN]
    return [words.count(capacity.rate), share(capacity)]


def limit(judged: Judged, variant: str) -> Iterator[str]:
    """State a variant's highest listed rate, and whether noise decided it."""
    sweep = judged.evidence.sweep
    trials = judged.evidence.trials[variant]
    if sweep.steps or trials.refutation or trials.rejection or not trials.passed_rate:
        return
    if trials.failed:
        next_rate = f"{trials.failed.rate:,.0f}/s failed ({words.reason(trials.failed.failure)})"
    else:
        next_rate = "no higher one was offered"
    highest = f"{trials.passed_rate:,.0f} {sweep.noun} a second"
    yield f"Its highest rate{within(sweep)} in short windows is {highest}; {next_rate}."
    if noisy := trials.noisy:
        if noisy.rate < trials.passed_rate:
            cause = f"the lower rate of {noisy.rate:,.0f}/s failed ({words.reason(noisy.failure)})"
        else:
            cause = f"{noisy.rate:,.0f}/s is uncertain ({words.reason(noisy.doubt)})"
        yield f"Noise decided that: {cause}, so another run may find a different limit."


def planning(judged: Judged, variant: str) -> Iterator[str]:
    """State the rate to plan with, and the sustained load that it rests on."""
    sweep = judged.evidence.sweep
    trials = judged.evidence.trials[variant]
    name = words.named(variant, sweep.tls_owner)
    if trials.sustained_rate:
        yield f"Plan with {trials.sustained_rate:,.0f} {sweep.noun} a second for {name}."
    elif trials.rejection:
        yield f"No rate to plan with was found for {name}: it {words.reason(trials.rejection)}."
    elif trials.refutation:
        lower = remedies.rate(trials.sustained[0].rate / 2, is_rate_sweep=bool(sweep.steps))
        yield f"No rate is shown to pass{within(sweep)} for {name}."
        yield "No rate to plan with was found, because sustained load failed."
        yield f"Look for pauses, or try {lower}."
    elif judged.capacity[variant].rate:
        yield f"No rate to plan with was found for {name}: no sustained load has passed."
        yield "Short windows can hide a pause."
    else:
        yield f"No rate is shown to pass{within(sweep)} for {name}."
    yield from sustained_load_notes.observed(judged.evidence, variant)


def table(judged: Judged) -> Grid:
    """Tabulate each variant's capacity, all by the same test."""
    sweep = judged.evidence.sweep
    if sweep.is_searched:
        headers = ["capacity in short windows", "share (95 %)", f"{sweep.noun}/s", "limited by"]
        format_cells = _searched_cells
    elif sweep.steps:
        headers = ["capacity in short windows", f"{sweep.noun}/s, at least"]
        format_cells = _lower_bound_cells
    else:
        headers = [
            f"{sweep.noun}/s in short windows",
            "highest passed",
            "next failed",
            "decided by",
        ]
        format_cells = _listed_rate_cells
    variants = sweep.by_choice(judged.capacity)
    rows = [
        [words.way(variant, sweep.tls_owner), *format_cells(judged, variant)]
        for variant in variants
    ]
    return Grid(headers, rows)


def _searched_cells(judged: Judged, variant: str) -> list[str]:
    """Format the result of a capacity search: the share, the rate, and what limited it."""
    trials = judged.evidence.trials[variant]
    rate = words.supported(trials.searched, 2) if trials.searched else "none"
    cause = trials.limited_by or "nothing failed"
    return [share(judged.capacity[variant]), rate, LIMITS.get(cause, cause)]


def _lower_bound_cells(judged: Judged, variant: str) -> list[str]:
    """Format the rate alone, for a capacity search that used another budget than this one."""
    rate, _ = cells(judged.capacity[variant])
    return [rate]


def _listed_rate_cells(judged: Judged, variant: str) -> list[str]:
    """Format the highest listed rate that passed, the next that failed, and why it failed."""
    trials = judged.evidence.trials[variant]
    failed = trials.failed
    passed_rate = f"{trials.passed_rate:,.0f}" if trials.passed_rate else "none"
    failed_rate = f"{failed.rate:,.0f}" if failed and failed.rate else "none"
    failure = failed.failure if failed else None
    cause = "noise" if trials.noisy else words.reason(failure)
    return [passed_rate, failed_rate, LIMITS.get(cause, cause)]


def remark(sweep: Sweep) -> str:
    """Say how to read the `table`."""
    text = STAIRCASE if sweep.is_searched else LISTED_RATES
    if sweep.budget_s:
        text += f" The budget was {words.duration(1e6 * sweep.budget_s)}."
    return text


def brief_remark(sweep: Sweep) -> str:
    """Like `remark`, for the terminal."""
    if not sweep.is_searched:
        return remark(sweep)
    budget = f" The budget was {words.duration(1e6 * sweep.budget_s)}." if sweep.budget_s else ""
    return f"These rates compare the variants, and promise no p99.{budget}"


def p99_by_rate(evidence: Evidence) -> Grid:
    """Tabulate the p99 of all requests in the short windows, with a row for each offered rate."""
    variants = [variant for variant in evidence.sweep.shown if variant in evidence.trials]
    cells_by_rate = {scene.rate: dict.fromkeys(variants, UNKNOWN) for scene in evidence.sweep.rates}
    for variant in variants:
        for trial in evidence.trials[variant].short:
            cell = words.reason(trial.fault) or words.duration(trial.tail.p99_us)
            cells_by_rate[trial.rate][variant] = cell
    headers = ["p99 in short windows at", *workload_tables.headings(evidence.sweep, variants)]
    rows = [[f"{rate:,.0f}/s", *row.values()] for rate, row in cells_by_rate.items()]
    return Grid(headers, rows)
