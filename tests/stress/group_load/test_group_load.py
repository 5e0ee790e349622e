"""Replica groups fail over, and large arrays are sent without a copy."""

import pytest

from tests.stress.group_load import failover, memory


@pytest.mark.part("failover")
@pytest.mark.usefixtures("without_logging")
def test_a_load_balancing_group_fails_over_from_killed_restarted_and_frozen_replicas(checks, scale):
    failover.check(scale(0.2, 3), checks)


@pytest.mark.part("memory")
def test_sending_1_gb_of_arrays_with_send_parts_needs_little_memory_beyond_the_data(checks, scale):
    memory.check(scale(125_000, 12_500_000), checks)
