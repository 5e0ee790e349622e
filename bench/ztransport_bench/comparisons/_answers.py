"""The sentences that answer each question of the results page, from one workload's figures."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import _choice, intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.sweep import Sweep, paired
from ztransport_bench.report import _added_costs, words
from ztransport_bench.report._added_costs import NO_COST

SIMILAR_SHARE = 0.1
"""Two CPU times are called about the same if their whole interval is within this share."""


def cheapest(sweep: Sweep, subject: str = "small messages") -> str:
    """Name the encrypted variants that need the least CPU time."""
    names = [*map(words.named, _cheapest(sweep))]
    verdict = "show no clear difference in CPU time" if names[1:] else "is cheapest"
    return f"**For {subject}, {words.listed(names)} {verdict}.**"


def small(sweep: Sweep) -> Iterator[str]:
    """Say which variant is cheapest, and what TLS costs."""
    yield cheapest(sweep)
    yield from _cost_of_tls(sweep, "It" if _cheapest(sweep) == [st.TLS] else words.named(st.TLS))


def handler(sweep: Sweep) -> Iterator[str]:
    """Say how much CPU time each variant adds to a handler that works."""
    return _additions(sweep, st.SERVER_CPU, "In server CPU time, encrypting an order")


def large(sweep: Sweep) -> Iterator[str]:
    """Say what TLS costs, and whether a proxy is cheaper."""
    yield from _cost_of_tls(sweep, words.named(st.TLS))
    yield from proxy_instead(sweep)


def publishing(sweep: Sweep) -> Iterator[str]:
    """Say how much later each variant delivers a message."""
    return _additions(sweep, st.P50, "In the time to deliver a typical message, encryption")


def connections(sweep: Sweep) -> Iterator[str]:
    """Say what a handshake costs."""
    return _additions(sweep, st.SERVER_CPU, "In server CPU time, a handshake")


def proxy_instead(sweep: Sweep) -> Iterator[str]:
    """Compare the CPU time of TLS at a proxy with that of TLS in the process."""
    proxy = sweep.proxies[0] or ""
    if not (found := paired(sweep.stated or sweep.closed, proxy, st.TLS, st.SERVER_CPU)):
        return
    change, link = found.ratio.median - 1, "but"
    if max(1 - found.ratio.low, found.ratio.high - 1) <= SIMILAR_SHARE:
        cost = "needs about the same CPU time"
    elif found.finding == intervals.DIFFERENCE:
        direction, link = ("more", "and") if change > 0 else ("less", "but")
        cost = f"needs {abs(100 * change):.0f} % {direction} CPU time than TLS in the process"
    else:
        cost = f"shows no clear difference in CPU time {words.bounds(found.ratio)}"
    yield f"{words.named(proxy)} {cost}, {link} leaves the hop to the broker unencrypted."


def is_saturated(sweep: Sweep, variant: str) -> bool:
    """Whether a variant needs more CPU time at the stated rate than the servers' cores have.

    Its queues then drain between the short windows, so its figures hold for no steady load.
    """
    if not (sweep.stated and sweep.proxy_shares_core):
        return False
    cpu_us = _added_costs.level(sweep.stated, variant, st.SERVER_CPU)
    return bool(cpu_us and cpu_us.median * (sweep.stated.rate or 0) > 1e6 * sweep.cores)


def _main_variants(sweep: Sweep) -> list[str]:
    return [own for own in sweep.columns if sweep.is_encrypted(own) and own != st.MTLS]


def _cheapest(sweep: Sweep) -> list[str]:
    best, exposed = _choice.choose(sweep, sweep.candidates(sweep.variants))
    return [*best, *exposed]


def _cost_of_tls(sweep: Sweep, subject: str) -> Iterator[str]:
    cpu = sweep.stated and _added_costs.addition(sweep.stated, st.TLS, st.SERVER_CPU)
    rate = paired(sweep.closed, st.TLS, st.PLAIN, st.THROUGHPUT)
    if not (cpu and rate and sweep.closed):
        return
    of_cpu, of_rate = f"has {NO_COST} in CPU time", f"has {NO_COST} in throughput"
    if cpu.share:
        of_cpu = f"needs {cpu.share} more CPU time than plaintext"
    if rate.ratio.excludes_one:
        of_rate = f"keeps {words.percent(rate.ratio.median)} of the throughput"
    held = f" with {own}" if (own := words.concurrency(sweep.closed)) else ""
    yield f"{subject} {of_cpu}, and {of_rate}{held}."


def _additions(sweep: Sweep, metric: str, subject: str) -> Iterator[str]:
    """State what each main variant adds to plaintext, in one sentence."""
    amounts, unclear = [], []
    for own in _main_variants(sweep):
        if is_saturated(sweep, own):
            continue
        if more := _added_costs.of(sweep.stated or sweep.closed, own, metric):
            if _added_costs.ceiling(more):
                unclear.append(words.named(own))
            else:
                amounts.append(f"{_added_costs.amount(more)} µs with {words.named(own)}")
    clauses = [f"has {NO_COST} with {' or '.join(unclear)}"] if unclear else []
    clauses += [f"costs {words.listed(amounts)}"] if amounts else []
    if clauses:
        yield f"{subject} {', but '.join(clauses)}."
