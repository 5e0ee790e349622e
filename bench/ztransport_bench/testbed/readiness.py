"""Waits until the new server of a `--command` answers the built-in load.

Its keeper has seen it accept connections. It may still hold its first request, or answer 503.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from ztransport_bench.servers import start_up
from ztransport_bench.testbed.load_generator import Asked, Refused, Result

TIMED_OUT_S = 4.9
"""A call or a handshake that failed after this time has met the load generator's timeout."""
PAUSE_S = 0.1
NOT_READY = ("HTTP 503", "UNAVAILABLE")


def await_answer(
    spec: Asked, measure: Callable[[Asked], Result], tell: Callable[[str], None]
) -> str | None:
    """Repeat one call while the server is not ready. Return the cause if its time runs out.

    Any other failure ends the wait at once. The verification, or a window, then explains it.
    """
    assert spec.work.handler is not None  # the commands
    limit_s = start_up.limit_s(spec.work.handler)
    begun = time.monotonic()
    is_announced = False
    while cause := _why_not_ready(spec, measure):
        waited_s = time.monotonic() - begun
        if waited_s >= limit_s:
            return f"it was not ready within {limit_s:.0f} s ({cause})"
        if waited_s >= start_up.ANNOUNCE_S and not is_announced:
            is_announced = True
            tell(f"waiting up to {limit_s:.0f} s until {spec.variant.side} is ready: {cause}")
        time.sleep(PAUSE_S)
    return None


def _why_not_ready(spec: Asked, measure: Callable[[Asked], Result]) -> str | None:
    begun = time.monotonic()
    try:
        result = measure(spec)
    except Refused as error:
        cause = str(error)
    else:
        if statuses := [name for name in NOT_READY if name in result["statuses"]]:
            return statuses[0]
        if not result["errors"]:
            return None
        cause = ", ".join(result["errors"])
    return cause if time.monotonic() - begun >= TIMED_OUT_S else None
