"""Only short open loops of the benchmark's own servers get a high priority, and only meanwhile."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from ztransport_bench import measure, results
from ztransport_bench.cli import doctor
from ztransport_bench.host import priority
from ztransport_bench.host.processes import Role
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import manifest
from ztransport_bench.run.blocks import Cell, Place
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.testbed.agent import Agent
from ztransport_bench.testbed.hosts import Hosts

OBSTACLE = priority.obstacle()
needs_permission = pytest.mark.skipif(bool(OBSTACLE), reason=f"no high priority: {OBSTACLE}")
TWO_THREADS = "import threading; threading.Thread(target=input).start(); print(flush=True)"
MESH = "proxy-sidecars:relay"
PEAK = 10_000


def nice_values(pid):
    """Return the nice values of a process's threads, and of its autogroup if it has one."""
    threads = Path(f"/proc/{pid}/task").iterdir()
    values = {os.getpriority(os.PRIO_PROCESS, int(thread.name)) for thread in threads}
    if (autogroup := Path(f"/proc/{pid}/autogroup")).exists():
        values.add(int(autogroup.read_text().split()[-1]))
    return values


@pytest.fixture
def pid(tmp_path):
    with closing(Role("child", [sys.executable, "-c", TWO_THREADS], tmp_path / "log")) as child:
        child.line()
        yield child.pid


@needs_permission
def test_ctrl_c_in_a_window_restores_the_priority_of_every_thread(pid):
    seen = []

    def interrupted_window():
        with priority.raised([pid]):
            seen.append(nice_values(pid))
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted_window()
    assert (seen, nice_values(pid), os.nice(0)) == ([{-20}], {0}, 0)


@needs_permission
def test_ctrl_c_during_the_restoring_leaves_no_process_at_high_priority(pid):
    class Interrupted(list):
        passes = 0

        def __iter__(self):
            self.passes += 1
            if self.passes == 2:
                raise KeyboardInterrupt
            return super().__iter__()

    with pytest.raises(KeyboardInterrupt), priority.raised(Interrupted([pid])):
        assert nice_values(pid) == {-20}
    assert nice_values(pid) == {0}


def test_under_nice_a_run_is_an_ordinary_one_and_the_doctor_says_what_it_would_gain():
    def under_nice():
        os.nice(1)  # On Linux this applies to the calling thread alone.
        planned = manifest.planned(profile_of(Settings(size=128)), Hosts.local(), None, "run")
        return planned["scenario"]["high_priority"], list(doctor._priority())

    with ThreadPoolExecutor(1) as thread:
        has_high_priority, (finding,) = thread.submit(under_nice).result()
    assert (has_high_priority, finding.level) == (False, doctor.WARNING)
    assert "would let them compare the p99" in finding.remedy


def test_a_user_without_root_gets_no_high_priority():
    program = (
        "import os; from ztransport_bench.host import priority\n"
        "if not os.getuid(): os.setuid(65534)\n"
        "print(priority.obstacle())"
    )
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert "needs root" in output or os.nice(0)


@pytest.mark.parametrize(
    ("settings", "may_raise"),
    [
        ({}, True),
        ({"pattern": "cluster", "size": "4KiB"}, True),
        ({"handler": "json:dumps"}, False),
        ({"handler": "json:dumps", "before": "json:loads"}, False),
        ({"servicer": "json:dumps", "client": "json:loads"}, False),
        ({"target": "shop=zt://127.0.0.1:1?cluster=shop", "rate": 100}, False),
        ({"p99": "10ms"}, False),
        ({"rate": "auto"}, False),
    ],
)
def test_users_code_targets_and_budgets_keep_the_normal_priority(settings, may_raise):
    assert profile_of(Settings(**settings)).may_raise_priority == may_raise


@pytest.mark.parametrize(
    ("rate", "seconds", "is_raised"),
    [(PEAK - 1, 0.5, True), (PEAK, 0.5, False), (None, 0.5, False), (PEAK - 1, 0.51, False)],
)
def test_a_closed_loop_an_overload_and_a_long_window_keep_the_normal_priority(
    rate, seconds, is_raised
):
    profile = profile_of(Settings(size=128, seconds=1)).resolved({})
    profile = replace(profile, has_high_priority=True, open_s=seconds)
    calibrated = {"custom": Calibration(1e-4, {}, False, 0.0, least_rate=PEAK)}
    place = Place(0, 0, Cell("tls", "custom", "open" if rate else "closed", rate))
    assert Schedule(profile, calibrated, {}, 1).asked(place, PEAK).has_high_priority == is_raised


@pytest.fixture(scope="module")
def watched_run(tmp_path_factory):
    """A short run, and the nice values of each window's processes at its start and at its end."""
    seen = []
    go, result = Agent.go, Agent.result

    def values(agent):
        spec = agent._spec
        pids_by_role = agent.pids_of(spec.variant, spec.work.via)
        return set().union(*(nice_values(pid) for pids in pids_by_role.values() for pid in pids))

    def watched_go(agent):
        if agent._generator and hasattr(agent, "_spec"):
            seen.append([agent._spec.has_high_priority, values(agent)])
        go(agent)

    def watched_result(agent):
        seen[-1].append(values(agent))
        return result(agent)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Agent, "go", watched_go)
        patch.setattr(Agent, "result", watched_result)
        short = {"blocks": 1, "seconds": 0.15, "in_flight": 4, "rate": [200, 201]}
        directory = tmp_path_factory.mktemp("run")
        runs = measure(pattern="cluster", variant=["plain", MESH], directory=directory, **short)
    return runs, seen


def test_a_run_records_the_priority_that_its_processes_had(watched_run):
    runs, seen = watched_run
    is_permitted = not OBSTACLE
    normal = {os.nice(0), 0}
    assert runs.run.manifest["scenario"]["high_priority"] == is_permitted
    for window in runs.run.rows:
        assert window.high_priority == (is_permitted and window.load == "open")
    assert any(is_raised for is_raised, *_ in seen) == is_permitted
    for is_raised, during, after in seen:
        assert during == {-20} if is_raised else during <= normal
        assert after <= normal


def test_the_memory_of_a_mesh_includes_its_proxies(watched_run):
    runs, _ = watched_run
    rows = [row for row in results(runs) if row["offered_rate"] == 200]
    mib = {row["variant"]: row["server_memory_bytes"] / 2**20 for row in rows}
    assert 30 < mib["plain"] < 200  # The gateway and the broker are two Python processes.
    assert mib[MESH] > mib["plain"] + 3


@pytest.mark.parametrize(
    ("cgroup", "files", "is_obstacle"),
    [
        ("0::/", {}, False),
        ("0::/user.slice/session.scope", {}, False),  # The CPU controller is off.
        ("0::/user.slice/session.scope", {"user.slice/cpu.weight": "100"}, True),
        ("0::/a/b", {"a/cpu.weight": "100", "a/b/cpu.weight": "10000"}, True),
        ("0::/a/b", {"a/cpu.weight": "10000", "a/b/cpu.weight": "10000"}, False),
        ("0::/", {"cpu.weight": "100"}, True),  # A container's cgroup looks like the root.
        ("0::/idle", {"idle/cpu.weight": "0"}, True),
        ("1:cpu:/", {"cpu/cpu.shares": "1024", "cpu/release_agent": ""}, False),
        ("1:cpu:/docker/a", {"cpu/cpu.shares": "1024"}, True),
        ("1:cpu:/a", {"cpu/a/cpu.shares": "102400"}, False),
    ],
)
def test_a_cpu_cgroup_without_a_large_weight_is_an_obstacle(
    cgroup, files, is_obstacle, monkeypatch
):
    texts = {"/proc/self/cgroup": cgroup, "/proc/self/status": "CapEff: ffffffffff"}
    texts |= {f"/sys/fs/cgroup/{name}": text for name, text in files.items()}
    monkeypatch.setattr(priority.machine, "read", lambda path: texts.get(str(path)))
    monkeypatch.setattr(priority.os, "nice", lambda _: 0)
    assert ("CPU cgroup" in (priority.obstacle() or "")) == is_obstacle
