"""The explorer reports what it must. `make explore` runs it on the product."""

import json
import subprocess
import sys
import threading
import time

import pytest

from tests.explorer.planted import PLANTED
from tests.explorer.run import Run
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


def test_a_race_waits_for_a_disturbance_that_a_slow_thread_has_begun():
    begun, order = threading.Event(), []

    async def scenario(run):
        async def drain():
            order.append("disturbance")

        def disturb_slowly():
            begun.set()
            time.sleep(0.05)
            run.spawn("draining", drain)

        async def call():
            threading.Thread(target=run._step).start()  # A handler's thread outlives the call.
            begun.wait()

        run.offer("slow", disturb_slowly)
        await run.race({"call": call})
        order.append("end")

    Run(Schedule.parse("any:threads:default:0:slow@1"), lambda *_: None).execute(scenario)
    assert order == ["disturbance", "end"]
