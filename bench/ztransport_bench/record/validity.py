"""Decides whether a measurement window is valid. An invalid one is recorded with its reasons.

A window has failed if it had errors, and is only disturbed if the machine was busy with other work.
Overload and a saturated core are neither: they are results, and the report marks them. If few
windows are valid, the disturbed ones are used too: see `counts`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ztransport_bench.host.cpu import Spent
from ztransport_bench.record import statuses
from ztransport_bench.record.window import Window

__all__ = ["counts", "faults", "is_disturbed", "is_of_the_machine", "is_throttled", "shown"]

SEND_DELAY_MS_MAX = 2.0
SATURATED_SHARE = 0.9
STEAL_SHARE_MAX = 0.05
FOREIGN_SHARE_MAX = 0.10
OVERLOAD = "overload"
"""A reason for invalidity that only older result files contain. It is ignored, because overload now
counts as a result.
"""
THROTTLED = "throttled"
OF_OTHER_WORK = {"load", "steal", THROTTLED}
"""The kinds of reason that show directly that a window did not have its cores to itself."""
OF_THE_MACHINE = {"generator-bound", *OF_OTHER_WORK}
"""The kinds of reason that disturb a window, but do not fail it."""
UNFINISHED = {"Unsent", "Unanswered", "DeadlineExceeded"}
LOST = "Lost"
"""The error of a client's call that never returned, although no request awaited a reply."""
OVERLOAD_ERRORS = {*UNFINISHED, "Overloaded"}
"""The errors of messages that are offered faster than the server can handle them."""


def faults(
    rate: float | None,
    result: Mapping[str, Any],
    spent: Spent,
    send_delay_p99_ns: int,
    expected: Mapping[str, Any] | None,
) -> list[str]:
    """List the reasons why a measurement window is invalid, the worst first; empty if it is valid.

    `result` comes from the load generator, `rate` is the offered rate or None in closed loop, and
    `expected` holds the TLS parameters that had to be negotiated.
    """
    reasons = []
    if errors := _describe_errors(result["errors"], is_open=rate is not None):
        reasons.append(errors)
    negotiated = result["negotiated"]
    if negotiated != expected:
        reasons.append(f"cipher mismatch: {shown(negotiated)} instead of {shown(expected)}")
    if not result["completed"]:
        reasons.append("nothing was completed")
    # If the load generator sends late although its core is not saturated, something else on the
    # machine has stalled it.
    sends_late = send_delay_p99_ns > SEND_DELAY_MS_MAX * 1e6
    if rate and sends_late and spent.client_busy_share < SATURATED_SHARE:
        delay = f"{send_delay_p99_ns / 1e6:.1f} ms > {SEND_DELAY_MS_MAX:.0f} ms"
        reasons.append(f"generator-bound: send delay p99 {delay}")
    if spent.steal_share > STEAL_SHARE_MAX:
        reasons.append(
            f"steal: the host took {_percent(spent.steal_share)} of the cores, more than "
            f"{_percent(STEAL_SHARE_MAX)}"
        )
    if spent.is_throttled:
        reasons.append(f"{THROTTLED}: the CPU quota stopped the processes")
    allowed = FOREIGN_SHARE_MAX + spent.foreign_error
    if spent.foreign_share > allowed:
        reasons.append(
            f"load: other programs took {_percent(spent.foreign_share)} of the cores, more than "
            f"{_percent(allowed)}"
        )
    return reasons


def is_of_the_machine(reasons: Sequence[str]) -> bool:
    """Whether a measurement is invalid only because the machine was busy, so a repeat may help."""
    return _kinds(reasons) <= OF_THE_MACHINE


def is_disturbed(window: Window, *, ignores_late_sends: bool = False) -> bool:
    """Whether other work on the machine disturbed a recorded measurement window.

    Late sends count as a sign of other work, unless the caller knows another cause for them, such
    as an overload or a slow client.
    """
    disturbances = OF_OTHER_WORK if ignores_late_sends else OF_THE_MACHINE
    return bool(_kinds(window.reasons) & disturbances)


def is_throttled(window: Window) -> bool:
    """Whether a CPU quota stopped the processes during a recorded measurement window."""
    return THROTTLED in _kinds(window.reasons)


def counts(window: Window, *, rough: bool) -> bool:
    """Whether a measurement enters the statistics.

    A valid one always does. One that other load on the machine disturbed does only with `rough`.
    """
    if not window.seconds or not window.count:
        return False
    kinds = _kinds(window.reasons)
    return kinds <= OF_THE_MACHINE if rough else not kinds


def shown(negotiated: Mapping[str, Any] | None) -> str:
    """Format negotiated TLS parameters, or "plaintext" for None."""
    return "plaintext" if negotiated is None else " ".join(map(str, negotiated.values()))


def _kinds(reasons: Sequence[str]) -> set[str]:
    """Return the kinds of some reasons. A reason's kind is its text before the colon."""
    return {reason.partition(":")[0] for reason in reasons} - {OVERLOAD}


def _describe_errors(errors: Mapping[str, int], *, is_open: bool) -> str:
    """Describe the errors that invalidate a measurement; empty if there are none.

    gRPC statuses, and overload errors in open loop, are results and do not invalidate it.
    """
    names = errors.keys() - statuses.FAILURES
    if is_open:
        names -= OVERLOAD_ERRORS
    if not names:
        return ""
    return "errors: " + ", ".join(f"{name} {errors[name]}" for name in sorted(names))


def _percent(share: float) -> str:
    return f"{100 * share:.1f} %" if share < 0.1 else f"{100 * share:.0f} %"
