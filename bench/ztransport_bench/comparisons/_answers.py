"""The sentences that answer each question of the results page, from one workload's figures."""

from __future__ import annotations

from collections.abc import Iterator

from ztransport_bench.analysis import _choice, intervals
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.sweep import Sweep, paired
from ztransport_bench.report import _added_costs, words

SIMILAR_SHARE = 0.1
"""CPU times that differ by at most this share are called about the same."""


def cheapest(sweep: Sweep, subject: str = "small messages") -> str:
    """Name the encrypted setups that need the least CPU time."""
    names = [*map(words.named, _cheapest(sweep))]
    verdict = "show no clear difference in CPU time" if names[1:] else "is cheapest"
    return f"**For {subject}, {words.listed(names)} {verdict}.**"


def small(sweep: Sweep) -> Iterator[str]:
    """Say which setup is cheapest, and what TLS costs."""
    yield cheapest(sweep)
    yield from _cost_of_tls(sweep, "It" if _cheapest(sweep) == [st.TLS] else words.named(st.TLS))


def handler(sweep: Sweep) -> Iterator[str]:
    """Say how much CPU time each setup adds to a handler that works."""
    if added := _additions(sweep, st.SERVER_CPU):
        yield f"On the server's CPU, encrypting an order takes {added}."


def large(sweep: Sweep) -> Iterator[str]:
    """Say what TLS costs, and whether a proxy is cheaper."""
    yield from _cost_of_tls(sweep, words.named(st.TLS))
    yield from proxy_instead(sweep)


def publishing(sweep: Sweep) -> Iterator[str]:
    """Say how much later each setup delivers a message."""
    if delays := _additions(sweep, st.P50):
        yield f"A typical message is delayed by {delays}."


def connections(sweep: Sweep) -> Iterator[str]:
    """Say what a handshake costs."""
    if costs := _additions(sweep, st.SERVER_CPU):
        yield f"In server CPU time, a handshake costs {costs}."


def proxy_instead(sweep: Sweep) -> Iterator[str]:
    """Compare the CPU time of TLS at a proxy with that of TLS in the process."""
    proxy = sweep.proxies[0] or ""
    if not (found := paired(sweep.stated or sweep.closed, proxy, st.TLS, st.SERVER_CPU)):
        return
    change, link = found.ratio.median - 1, "but"
    if abs(change) <= SIMILAR_SHARE:
        cost = "needs about the same CPU time"
    elif found.finding == intervals.DIFFERENCE:
        way, link = ("more", "and") if change > 0 else ("less", "but")
        cost = f"needs {abs(100 * change):.0f} % {way} CPU time than TLS in the process"
    else:
        cost = "shows no clear difference in CPU time"
    yield f"{words.named(proxy)} {cost}, {link} leaves the hop to the broker unencrypted."


def _main_setups(sweep: Sweep) -> list[str]:
    return [own for own in sweep.columns if sweep.is_encrypted(own) and own != st.MTLS]


def _cheapest(sweep: Sweep) -> list[str]:
    best, exposed = _choice.choose(sweep, sweep.candidates(sweep.variants))
    return [*best, *exposed]


def _cost_of_tls(sweep: Sweep, subject: str) -> Iterator[str]:
    cpu = sweep.stated and _added_costs.addition(sweep.stated, st.TLS, st.SERVER_CPU)
    rate = paired(sweep.closed, st.TLS, st.PLAIN, st.THROUGHPUT)
    if cpu and rate and sweep.closed:
        held = f" with {own}" if (own := words.concurrency(sweep.closed)) else ""
        yield (
            f"{subject} needs {cpu.share} more CPU time than plaintext, "
            f"and keeps {words.percent(rate.ratio.median)} of the throughput{held}."
        )


def _additions(sweep: Sweep, metric: str) -> str:
    scene = sweep.stated or sweep.closed
    amounts = []
    for own in _main_setups(sweep):
        if more := _added_costs.of(scene, own, metric):
            is_clear = not more.low <= 0 <= more.high
            amount = f"{_added_costs.text(more, '')} µs" if is_clear else "no measurable time"
            amounts.append(f"{amount} with {words.named(own)}")
    return words.listed(amounts)
