"""Replica groups fail over and cost little CPU time, and large arrays are sent without a copy."""

import os
import sys

import pytest

from tests.stress.group_load import cost, failover, memory
from tests.support.client_cpu import LOOPS

pytestmark = pytest.mark.stress


@pytest.mark.part("failover")
@pytest.mark.usefixtures("without_logging")
def test_a_load_balancing_group_fails_over_from_killed_restarted_and_frozen_replicas(
    checks, option, monkeypatch
):
    if contenders := option("contenders", None):
        packages = next(contenders.resolve().glob("lib/python*/site-packages"))
        monkeypatch.setattr("sys.path", [*sys.path, str(packages)])
        monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{contenders.resolve()}/bin")
    failover.check(checks)


@pytest.mark.part("cost")
@pytest.mark.parametrize("loop", LOOPS)
def test_a_load_balanced_request_costs_little_more_cpu_time_than_a_direct_one(loop, checks):
    cost.check(loop, checks)


@pytest.mark.part("memory")
def test_sending_1_gb_of_arrays_with_send_parts_needs_little_memory_beyond_the_data(checks):
    memory.check(checks)
