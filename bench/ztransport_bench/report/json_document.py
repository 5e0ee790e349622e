"""A run's figures as `bench report --json` prints them.

Each table lists the keys of one kind of object, in their order. Programs read these keys, so they
keep their names and meanings. A key's value is the attribute of that name, or the one in
`_ATTRIBUTES`, converted by the function beside it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ztransport_bench.record import origin
from ztransport_bench.report import before_after
from ztransport_bench.result import Result
from ztransport_bench.stats.statistics import MTLS, TLS

__all__ = ["capacity", "decision", "of"]

Convert = Callable[[Any], Any]
_ATTRIBUTES = {"unbroken": "sustained"}


def _plain(*keys: str) -> dict[str, Convert]:
    """List keys whose values JSON takes as they are."""
    return dict.fromkeys(keys, lambda value: value)


def _object(table: Mapping[str, Convert]) -> Convert:
    def convert(source: object) -> dict[str, Any] | None:
        if source is None:
            return None
        return {
            key: convert_value(getattr(source, _ATTRIBUTES.get(key, key)))
            for key, convert_value in table.items()
        }

    return convert


def _list_of(convert: Convert) -> Convert:
    return lambda items: [convert(item) for item in items]


def _by_variant(convert: Convert) -> Convert:
    return lambda items: {variant: convert(item) for variant, item in items.items()}


_estimate = _object(_plain("median", "low", "high", "blocks", "generations"))
_tail = _object(
    {
        **_plain("seconds", "window_s", "count", "lost", "is_overloaded"),
        **_plain("p50_us", "p99_us", "slowest_us"),
        "p99_interval": _estimate,
        **_plain("shed", "server_cpu_us"),
    }
)
_costs = _object(
    {
        **_plain("variant", "rough", "blocks", "blocks_counted"),
        **_plain("valid", "invalid_windows", "invalid", "completed"),
        "cpu_us": _estimate,
        "role_cpu_us": dict,
        "throughput": _estimate,
        **_plain("response_us", "service_us", "cores", "server_cores"),
        **_plain("server_is_saturated", "generator_is_saturated", "is_overloaded"),
        **_plain("limited_by", "in_flight", "bytes_per_second"),
        "server_cpu_us": _estimate,
        "p50_us": _estimate,
        "p99_us": _estimate,
        **_plain("send_delay_us", "offered", "rejected", "failed", "unfinished", "statuses"),
        "p90_us": _estimate,
        "added_server_cpu_us": _estimate,
        "added_p50_us": _estimate,
        "added_p90_us": _estimate,
        "overall": _tail,
        "unbroken": _tail,
        **_plain("state", "followers_cpu_us", "server_memory_bytes"),
    }
)
_comparison = _object(
    {
        **_plain("kind", "metric", "over", "base"),
        "ratio": _estimate,
        **_plain("verdict", "finding"),
    }
)
_scene = _object(
    {
        **_plain("workload", "title", "load", "rate"),
        "costs": _list_of(_costs),
        "floors": dict,
        "comparisons": _list_of(_comparison),
        **_plain("baseline", "has_high_priority"),
    }
)
_counts = _object(_plain("windows", "invalid", "cut", "disturbed", "throttled", "background_share"))
_reason = _object({"cause": str, "figures": list})
capacity = _object(_plain("rate", "share", "share_low", "share_high"))
decision = _object(
    {
        "recommended": list,
        "ruled_out": _by_variant(_reason),
        "inconclusive": _by_variant(_reason),
        "capacity": _by_variant(capacity),
        **_plain("sustained_rate"),
        "first_hop": list,
    }
)
_BREAK_EVEN_KEYS = ("new", "kept", "requests", "low", "high")
_break_even = _object(_plain(*_BREAK_EVEN_KEYS))


def of(result: Result) -> dict[str, Any]:
    """Return the document as dictionaries and lists. Raises BenchError.

    As in the CSV file, a sustained load at a rate of its own is a scene with one variant. The
    manifest states the limits that were applied.
    """
    summary = result.summary
    limits = {
        "p99_budget_s": summary.limits.p99_budget_s,
        "rejected_max": summary.limits.rejected_max,
    }
    applied = {key: limit for key, limit in limits.items() if limit is not None}
    document = {
        "manifest": summary.manifest | applied,
        "scenes": [_scene(scene) for scene in summary.all_scenes],
        **_counts(summary),
        "decision": decision(result.main),
        "break_even": _break_evens(result),
        "server": origin.server(summary.manifest),
    }
    if result.change:
        document["change"] = before_after.figures(result.change)
    return document


def _break_evens(result: Result) -> dict[str, Any] | None:
    """Return the break-even of TLS, with that of mutual TLS in it; None if the run has neither."""
    found = result.main.evidence.break_evens
    if not found:
        return None
    first_hop = _break_even(found.get(TLS)) or dict.fromkeys(_BREAK_EVEN_KEYS)
    return {**first_hop, "mutual": _break_even(found.get(MTLS))}
