"""The size of the HTTP load's pool, at a rate and in the search for the peak throughput."""

import pytest

from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import calibration
from ztransport_bench.run.blocks import Cell, Place
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule


def profile_with(**given):
    return profile_of(Settings(command="web {port}", method="GET /", **given)).resolved({})


def pools_at(rate, latency_s, **given):
    """Return the clients and the size of their pools, if the closed loop has its peak at 4."""
    profile = profile_with(**given)
    in_flight = profile.custom.in_flight if given else 4
    calibrated = Calibration(latency_s, {"plain": in_flight}, True, 0.0)
    schedule = Schedule(profile, {"custom": calibrated}, {}, 0)
    cell = Cell("plain", "custom", "open" if rate else "closed", rate)
    work = schedule.asked(Place(0, 0, cell), 100.0).work
    return work.connections, work.window


@pytest.mark.parametrize(("latency_s", "size"), [(0.001, 64), (0.16, 64), (0.5, 200)])
def test_the_pool_at_a_rate_grows_for_slow_replies_whatever_the_closed_loop_needs(latency_s, size):
    assert pools_at(100, latency_s) == (1, size)
    assert pools_at(None, latency_s) == (1, 4)


@pytest.mark.parametrize("rate", [100, None])
def test_the_user_can_fix_the_pool_or_the_number_of_clients(rate):
    assert pools_at(rate, 0.5, in_flight=8) == (1, 8)
    assert pools_at(rate, 0.5, connections=8) == (8, 1)
    assert pools_at(rate, 0.5, connections=1) == (1, 1)


def test_the_search_begins_with_one_request_since_a_server_may_take_them_in_turn():
    assert calibration.start_of_search(profile_with().custom) == 1
