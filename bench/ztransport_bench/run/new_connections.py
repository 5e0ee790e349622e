"""Plans the windows that show what a new connection costs an HTTP server, for the break-even.

Their connections arrive at the rate of the kept ones with which they are compared, because a busy
server needs less CPU time for each. Connections that wait for one another would predict about a
quarter too much at 1,000 requests a second. A window has too few for a timeout to be likely.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from ztransport_bench.plan import variants
from ztransport_bench.plan.variants import Variant
from ztransport_bench.plan.workloads import Profile
from ztransport_bench.run import calibration
from ztransport_bench.run.blocks import Cell
from ztransport_bench.testbed.load_generator import Asked

CONNECTIONS_MIN = 3
CONNECTIONS_MAX = 20
WINDOW_S = 0.3
WINDOW_SHARE = 0.25
"""A window has the connections of `WINDOW_S`, or of this share of a block's time at its rate."""
RATE_MIN = 20.0
"""A fast server is idle at this rate too, and a lower one would only take longer."""
BUSY_SHARE_MAX = 0.5
"""A slow server gets no higher rate than the user's if that would keep it busier than this."""
HANDSHAKE_S = 0.003
"""The usual time for a connection, for planning."""


def variant_names(profile: Profile, workload: str) -> set[str]:
    """Return the variants that get these windows: a server's own TLS and its rivals."""
    work = profile.work(workload)
    keeps_connections = calibration.has_pool(work) and not work.requests_per_connection
    if not keeps_connections or profile.targets or profile.before:
        return set()
    names = set[str]()
    measured = [variant.name for variant in profile.variants_of(workload)]
    for own, rivals in variants.rivals_by_own_tls(measured).items():
        names |= {own, *rivals}
    return names


def rates_for(rates: Iterable[float], latency_s: float) -> list[float]:
    """Return the rates of new connections that go with these rates of kept ones."""
    least = min(RATE_MIN, BUSY_SHARE_MAX / latency_s) if latency_s else RATE_MIN
    return sorted({max(rate, least) for rate in rates})


def asked(profile: Profile, variant: Variant, cell: Cell) -> Asked:
    """Specify a window."""
    assert cell.rate is not None  # one of `rates_for`
    return Asked(
        variant,
        replace(profile.work(cell.workload), pattern="connect"),
        cell.rate,
        _count(profile, cell.rate) / cell.rate,
        profile.warm_up_s,
        in_flight_max=CONNECTIONS_MAX,
        arrivals="constant",
    )


def expected_s(profile: Profile, cell: Cell) -> float:
    """Estimate the time of a window with its warm-up."""
    assert cell.rate is not None  # one of `rates_for`
    return profile.warm_up_s + _count(profile, cell.rate) * max(1 / cell.rate, HANDSHAKE_S)


def _count(profile: Profile, rate: float) -> int:
    seconds = max(WINDOW_S, WINDOW_SHARE * profile.open_s_at(min(profile.rates, default=rate)))
    return min(CONNECTIONS_MAX, max(CONNECTIONS_MIN, round(rate * seconds)))
