"""Each proxy gets a core of its own where there are cores to spare."""

from functools import partial

import pytest

from ztransport_bench.host import cpu, machine
from ztransport_bench.host.placement import assigned, siblings_of, speeds, topology


def single(core):
    return {core}


def paired(core):
    """Return a core's hardware threads on a machine where n and n + 4 are siblings."""
    return {core % 4, core % 4 + 4}


@pytest.mark.parametrize(
    ("usable", "siblings", "quota", "cores"),
    [
        ([3], single, None, (3, 3, 3, 3)),
        ([0, 1], single, None, (0, 1, 1, 0)),
        ([0, 1, 2], single, None, (0, 1, 2, 0)),
        (range(16), single, None, (0, 1, 2, 3)),
        (range(8), paired, None, (0, 1, 2, 3)),
        ([0, 1, 4, 5], paired, None, (0, 1, 1, 0)),
        ([0, 4], paired, None, (0, 4, 4, 0)),
        (range(16), single, 0.5, (0, 1, 1, 0)),
        (range(16), single, 2.9, (0, 1, 1, 0)),
        (range(16), single, 3.0, (0, 1, 2, 0)),
    ],
)
def test_proxies_get_the_spare_physical_cores(usable, siblings, quota, cores):
    (found,) = assigned(list(usable), siblings, quota)
    roles = ("generator", "broker", "server_proxy", "client_proxy")
    assert tuple(found[role] for role in roles) == cores


def test_generators_on_one_machine_get_cores_of_their_own_before_proxies_do():
    first, second = assigned([0, 1, 2, 3], single, generators=2)
    assert (first["generator"], second["generator"], second["client_proxy"]) == (0, 2, 2)
    assert first["server_proxy"] == second["server_proxy"] == 3


@pytest.mark.parametrize(("count", "cores"), [(2, (1, 1, 1)), (3, (1, 2, 2)), (4, (1, 2, 3))])
def test_each_role_of_a_cluster_gets_a_core_where_there_are_enough(count, cores):
    (found,) = assigned(list(range(count)), single, is_cluster=True)
    assert (found["broker"], found["gateway"], found["server_proxy"]) == cores
    assert assigned(list(range(count)), single)[0]["gateway"] == 1


@pytest.mark.parametrize(
    ("name", "values", "fast"),
    [
        ("cpu_capacity", [414] * 4 + [1024] * 4, (4, 5)),  # big.LITTLE
        ("cpu_capacity", [400, 400, 800, 1024], (2, 3)),  # the server gets the one fastest core
        ("cpufreq/cpuinfo_max_freq", [3_300_000] * 2 + [5_100_000] * 2, (2, 3)),
        ("cpufreq/cpuinfo_max_freq", [4_900_000] * 2 + [5_000_000] * 2, (0, 1)),
    ],
)
def test_the_fast_cores_of_a_mixed_processor_are_preferred(tmp_path, name, values, fast):
    for core, value in enumerate(values):
        (file := tmp_path / f"system/cpu/cpu{core}" / name).parent.mkdir(parents=True)
        file.write_text(f"{value}\n")
    usable = list(range(len(values)))
    (found,) = assigned(usable, single, speed=speeds(usable, tmp_path))
    assert (found["generator"], found["broker"]) == fast


@pytest.mark.parametrize(("count", "cores"), [(2, (1, 1)), (6, (2, 1)), (7, (5, 6))])
def test_sidecars_share_their_servers_cores_unless_both_can_have_their_own(count, cores):
    (found,) = assigned(list(range(count)), single, is_cluster=True)
    assert (found["gateway_sidecar"], found["broker_sidecar"]) == cores


def test_a_core_that_is_slower_than_the_servers_is_not_spare():
    speed = dict.fromkeys(range(10), 0.5) | {0: 1.0, 1: 1.0}
    (found,) = assigned(list(speed), single, speed=speed, is_cluster=True)
    assert set(found.values()) == {0, 1}


def test_cores_that_a_container_renumbers_are_read_together():
    stat = "cpu 6 0 0 12 0 0 0 2\ncpu0 1 0 0 8 0 0 0 1\ncpu1 5 0 0 4 0 0 0 1\n"
    assert cpu.ticks(stat, {4, 6}) == cpu.Ticks(all=20, stolen=2, busy=6)


def test_the_record_has_the_smt_threads_and_efficiency_cores_of_a_hybrid_processor(tmp_path):
    (tmp_path / "cpu_atom").mkdir()
    (tmp_path / "cpu_atom/cpus").write_text("2-3\n")
    for core, text in enumerate(["0-1", "0-1", "2", "3"]):
        (folder := tmp_path / f"system/cpu/cpu{core}/topology").mkdir(parents=True)
        (folder / "thread_siblings_list").write_text(text)
    assert topology([0, 1, 2, 3], tmp_path) == {"smt_threads": [[0, 1]], "slow_cores": [2, 3]}


CAPACITY, KHZ = "cpu_capacity", "cpufreq/cpuinfo_max_freq"
THREADS = "topology/thread_siblings_list"
# Values of real machines, by core, as the hwloc and util-linux projects have recorded them. Then
# the cores of the generator, broker, gateway and proxy, and the number of slow cores.
RECORDED = {
    "Cortex-A510, A710, A715 and X3": (
        {CAPACITY: [280] * 3 + [855] * 4 + [1024]},
        (3, 7, 7, 7, 7),
    ),
    "NVIDIA GB10": (
        {CAPACITY: [718] * 5 + [997] * 5 + [731] * 5 + [1017] * 4 + [1024]},
        (5, 6, 7, 8, 10),
    ),
    "Intel, 6 performance and 8 efficiency cores": (
        {
            KHZ: [100_000 * one for one in [50] * 4 + [52, 52, 50, 50] * 2 + [39] * 8],
            THREADS: [f"{one & ~1}-{one | 1}" for one in range(12)] + [*range(12, 20)],
        },
        (0, 2, 4, 6, 8),
    ),
    "AMD EPYC 7451": (
        {KHZ: [2_300_000] * 96, THREADS: [f"{one},{one + 48}" for one in range(48)] * 2},
        (0, 1, 2, 3, 0),
    ),
    "Dell E4310": ({KHZ: [2_667_000] * 4, THREADS: ["0,2", "1,3"] * 2}, (0, 1, 1, 1, 0)),
    "ARM server whose lists end in a null byte": (
        {CAPACITY: [1024] * 128, THREADS: [f"{one}\n\0" for one in range(128)]},
        (0, 1, 2, 3, 0),
    ),
}


@pytest.mark.parametrize(("files", "expected"), RECORDED.values(), ids=RECORDED)
def test_a_cluster_gets_the_fast_physical_cores_of_a_recorded_machine(tmp_path, files, expected):
    for name, values in files.items():
        for core, value in enumerate(values):
            file = tmp_path / f"system/cpu/cpu{core}" / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(str(value))
    usable, siblings = list(range(len(values))), partial(siblings_of, devices=tmp_path)
    (found,) = assigned(usable, siblings, speed=speeds(usable, tmp_path), is_cluster=True)
    cores = [found[role] for role in ("generator", "broker", "gateway", "server_proxy")]
    assert (*cores, len(topology(usable, tmp_path)["slow_cores"])) == expected


def test_throttling_is_read_from_the_cgroups_that_have_a_quota(tmp_path, monkeypatch):
    (tmp_path / "cpu.max").write_text("50000 100000\n")
    (tmp_path / "cpu.stat").write_text("nr_periods 90\nnr_throttled 7\nthrottled_usec 81\n")
    monkeypatch.setattr(machine, "_cgroups", lambda: [tmp_path])
    monkeypatch.setattr(machine, "_limited_statistics", machine._limited_statistics.__wrapped__)
    assert machine.throttles() == 7
