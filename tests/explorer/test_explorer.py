"""The explorer reports what it must. `make explore` runs it on the product."""

import json
import subprocess
import sys

import pytest

from tests.explorer.planted import PLANTED
from tests.explorer.scenarios import SCENARIOS
from tests.explorer.schedule import Schedule, regressions
from tests.support.tree import ROOT


@pytest.mark.slow
def test_each_kind_of_planted_fault_is_reported():
    command = [sys.executable, "-m", "tests.explorer.planted"]
    found = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=300))
    for scenario, expected in PLANTED.items():
        assert expected in "\n".join(found[scenario.__name__])


def test_the_schedules_cover_each_step_and_disturbance_and_can_be_replayed_from_text():
    names = ["cut", "drain-server", "kill-all"]
    schedules = list(Schedule("requests", "trio", "tiny", 7).disturbed(names, 20))
    firsts = sorted(schedule.disturbances[0] for schedule in schedules)
    assert firsts == [(name, step) for name in names for step in range(1, 21)]
    assert [Schedule.parse(str(schedule)) for schedule in schedules] == schedules
    assert sum(len(schedule.names) == 2 for schedule in schedules) > len(schedules) / 2


def test_a_schedule_that_has_found_a_fault_is_replayed_at_its_own_and_nearby_steps():
    assert regressions()
    for original in regressions():
        assert original.scenario in SCENARIOS
        first, *others = original.nearby()
        assert first == original
        assert {tuple(other.names) for other in others} == {tuple(original.names)}
        assert len({other.disturbances for other in others}) > 2
