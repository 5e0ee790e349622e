"""Phrases the comparisons of in-process TLS with plaintext and with proxies as sentences."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ztransport_bench.plan.variants import EDGE, GATEWAY_TLS
from ztransport_bench.report.format import words
from ztransport_bench.stats import intervals
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Comparison, Scene
from ztransport_bench.stats.sweep import Sweep, paired
from ztransport_bench.stats.terms import CHEAPER, SATURATED

__all__ = ["of_grpc", "sentences"]

UNCOMPARED = "This run does not compare encryption with plaintext."
PHRASES = {
    st.THROUGHPUT: ("throughput", "carries {} more messages/s", "carries {} fewer messages/s"),
    st.SERVER_CPU: ("CPU", "uses {} more server CPU", "uses {} less server CPU"),
    st.P50: ("p50", "has {} higher p50", "has {} lower p50"),
    st.P90: ("p90", "has {} higher p90", "has {} lower p90"),
}
"""Each metric's name, and the phrases for its increase and its decrease."""


class _Match(NamedTuple):
    """The subject of one sentence: `variant` against `rival`."""

    variant: str
    rival: str
    rival_name: str
    metrics_at_rate: Sequence[str] = ()
    """The metrics to compare at the stated rate. Throughput is always compared."""


def sentences(sweep: Sweep, at_rate: Sequence[str] = (st.SERVER_CPU, st.P50)) -> list[str]:
    """Compare in-process TLS with plaintext, a proxy, a proxy pair and the edge, in words."""
    if sweep.has_targets:
        # Targets have no sentence on what TLS adds, so their tail is compared here.
        known = [metric for metric in at_rate if sweep.has_cpu_times or metric != st.SERVER_CPU]
        metrics = [*known, st.P90] if at_rate else []
        return _describe_matches(sweep, _target_matches(sweep, metrics))
    matches = (match for match in _variant_matches(sweep, at_rate) if _is_fair(sweep, match))
    return _describe_matches(sweep, matches) or [UNCOMPARED]


def _variant_matches(sweep: Sweep, at_rate: Sequence[str]) -> Iterator[_Match]:
    """Match plaintext and each kind of proxy with the variant that would replace it."""
    single_proxy, proxy_pair = sweep.proxies
    gateway_tls = sweep.best(GATEWAY_TLS)
    encrypted = sweep.best(st.TLS) or sweep.best(st.MTLS) or single_proxy or proxy_pair or st.TLS
    yield _Match(encrypted, st.PLAIN, "plaintext", at_rate)

    # Only the first sentence that mentions a proxy says whether the proxy shared the server's core.
    sharing = ", which shares one core with the server" if sweep.proxy_shares_core else ""
    if single_proxy:
        name = _name_proxy(sweep, single_proxy) + sharing
        yield _Match(gateway_tls or st.TLS, single_proxy, name, at_rate)
        sharing = ""
    if proxy_pair:
        in_process = st.MTLS if proxy_pair.startswith(st.PROXY_MTLS) else st.TLS
        name = f"a pair of {words.proxy(proxy_pair)}{sharing}"
        yield _Match(gateway_tls or in_process, proxy_pair, name)
    if sweep.mesh:
        yield _Match(st.TLS, sweep.mesh, f"the {words.way(sweep.mesh)}", at_rate)
    yield _Match(st.TLS, EDGE, "the edge, which also checks and audits each call")


def _is_fair(sweep: Sweep, match: _Match) -> bool:
    """Whether the rival is plaintext, or encrypts the same hops."""
    return match.rival == st.PLAIN or sweep.choice_of(match.rival) == sweep.choice_of(match.variant)


def _target_matches(sweep: Sweep, at_rate: Sequence[str]) -> Iterator[_Match]:
    """Match each external endpoint with the first one, which is the baseline."""
    for target in sweep.variants[1:]:
        baseline = sweep.variants[0]
        yield _Match(target, baseline, words.way(baseline), at_rate)


def _describe_matches(sweep: Sweep, matches: Iterator[_Match]) -> list[str]:
    """Write a sentence for each match that the run has figures for."""
    texts = []
    for match in matches:
        findings = "; ".join(_findings(sweep, match))
        if findings:
            name = words.way(match.variant, sweep.tls_owner)
            texts.append(f"Against {match.rival_name}, {name} {findings}.")
    return texts


def of_grpc(scene: Scene) -> str:
    """Compare the server-side CPU per gRPC call for TLS in the process and in front of it."""
    ratios = []
    for comparison in scene.find(st.HEADLINE, st.SERVER_CPU):
        way = words.way(comparison.over)
        times, low, high = words.supported_interval(comparison.ratio, digits_max=2)
        is_difference = comparison.finding == intervals.DIFFERENCE
        bounds = f"{low} to {high}" if is_difference else comparison.finding
        ratios.append(f"With {way}, a call takes {times} times as much ({bounds}).")
    in_process = scene.of(st.TLS)
    if not ratios or in_process is None or in_process.server_cpu_us is None:
        return ""
    return (
        f"With {words.way(st.TLS, scene.tls_owner)}, a call takes "
        f"{words.supported(in_process.server_cpu_us)} µs of CPU time on the server's side. "
        f"{' '.join(ratios)}"
    )


def _name_proxy(sweep: Sweep, variant: str) -> str:
    """Name a proxy, as "the best proxy" if it beats all others but the built-in relay."""
    comparisons = []
    for rival in sweep.variants:
        is_real_proxy = rival.startswith(st.PROXY_TLS) and "relay" not in rival
        if is_real_proxy and rival != variant:
            comparisons.append(paired(sweep.closed, variant, rival, st.THROUGHPUT))
    if comparisons and all(comparison and comparison.cost == CHEAPER for comparison in comparisons):
        return f"the best proxy ({words.proxy(variant)})"
    return words.proxy(variant)


def _findings(sweep: Sweep, match: _Match) -> Iterator[str]:
    """Yield a clause on throughput and one on the stated rate, where the run has the figures."""
    if throughput := paired(sweep.closed, match.variant, match.rival, st.THROUGHPUT):
        yield _phrase(throughput)
    scene = sweep.stated
    if scene is None:
        return
    if phrases := _phrases_at_rate(scene, match):
        subject = "it " if sweep.closed else ""
        yield f"at {scene.rate:,.0f}/s {subject}{' and '.join(phrases)}"


def _phrases_at_rate(scene: Scene, match: _Match) -> list[str]:
    state = scene.obstacle(match.variant, match.rival)
    has_both = scene.of(match.variant) and scene.of(match.rival)
    if state and match.metrics_at_rate and has_both:
        subject = "the server's core" if state == SATURATED else "one of them"
        return [f"cannot be compared, as {subject} is {state}"]
    comparisons = [
        paired(scene, match.variant, match.rival, metric) for metric in match.metrics_at_rate
    ]
    return [_phrase(comparison) for comparison in comparisons if comparison]


def _phrase(comparison: Comparison) -> str:
    name, increase, decrease = PHRASES[comparison.metric]
    ratio = comparison.ratio
    change = words.signed(ratio.median)
    bounds = words.bounds(ratio)
    if not ratio.has_verdict:
        return f"is inconclusive in {name} ({change})"
    if comparison.finding == intervals.DIFFERENCE:
        template = increase if ratio.median > 1 else decrease
        return f"{template.format(change.lstrip('+-'))} {bounds}"
    if comparison.finding == intervals.TIE:
        return f"ties in {name} {bounds}"
    return f"is inconclusive in {name} {bounds}"
