"""A result is true about its machine: which processor it was, and whether its speed held."""

from pathlib import Path

import pytest

from tests.support.bench_results import result_of
from tests.support.bench_runs import manifest, window
from ztransport_bench.host import environment, machine
from ztransport_bench.record import Run, processors
from ztransport_bench.report.text import conditions
from ztransport_bench.stats import statistics

XEON = {
    "architecture": "x86_64",
    "cpu_model": "Intel(R) Xeon(R) Processor",
    "cpu_flags": ["aes"],
    "machine": {"model_number": "6/143", "caches": {"L2 Unified": "2048K", "L3 Unified": "1024K"}},
}


def with_machine(**facts):
    return XEON | {"machine": XEON["machine"] | facts}


@pytest.mark.parametrize(
    "other",
    [
        XEON | {"cpu_model": "Intel(R) Xeon(R) Processor @ 2.00GHz"},
        XEON | {"cpu_flags": ["aes", "vaes"]},
        with_machine(model_number="6/207"),
        with_machine(caches={"L2 Unified": "1024K"}),
    ],
)
def test_processors_of_one_generic_name_differ_also_in_their_labels(other):
    assert processors.differ(XEON, other)
    assert conditions.processor(XEON) != conditions.processor(other)


@pytest.mark.parametrize(
    "same",
    [with_machine(model_number=None), with_machine(caches={"L3 Unified": "2048K"})],
    ids=["older record", "other share of L3"],
)
def test_one_processor_is_not_taken_for_two(same):
    assert not processors.differ(XEON, same)


def test_the_model_number_is_not_read_from_the_models_name():
    assert machine._model_number("model name\t: Xeon\ncpu family\t: 6\nmodel\t\t: 85\n") == "6/85"
    assert machine._model_number("CPU part\t: 0xd40\n") is None


CORE = "processor\t: {}\nBogoMIPS\t: {}\nCPU implementer\t: {}\nCPU part\t: {}\n\n"
N1, A55, A76 = "0xd0c", "0xd05", "0xd0b"


@pytest.fixture
def arm_host(monkeypatch):
    """Return a function that describes a made-up ARM host, whose cores have the given parts."""

    def describe(parts=(N1, N1), usable=(0, 1), bogomips="50.00", maker="0x41", vendor="A Cloud"):
        cores = (CORE.format(number, bogomips, maker, part) for number, part in enumerate(parts))
        files = {"/proc/cpuinfo": "".join(cores), "/sys/class/dmi/id/sys_vendor": vendor}
        for number, part in enumerate(parts):
            files[f"{machine.CPU}/cpu{number}/cpu_capacity"] = "400" if part == A55 else "1024"
        monkeypatch.setattr(machine, "read", lambda path: files.get(str(path)))
        monkeypatch.setattr("os.sched_getaffinity", lambda _: set(usable))
        name = environment._cpu_model(files["/proc/cpuinfo"])
        return {"architecture": "aarch64", "cpu_model": name, "machine": machine.described()}

    return describe


@pytest.mark.parametrize("change", [{"bogomips": "243.75"}, {"vendor": "Another Cloud"}])
def test_arm_chips_with_the_same_core_differ_also_in_their_labels(arm_host, change):
    one, other = arm_host(), arm_host(**change)
    assert processors.differ(one, other)
    assert not processors.differ(one, arm_host())
    assert conditions.processor(one) == "Arm Neoverse N1 (aarch64, A Cloud, 25MHz timer)"
    assert conditions.processor(other) != conditions.processor(one)


def test_an_older_arm_record_keeps_its_label_and_compares_by_its_name(arm_host):
    older = arm_host(vendor="Another Cloud")
    del older["machine"]["arm_timer_mhz"]
    assert not processors.differ(older, arm_host())
    assert conditions.processor(older) == "Arm Neoverse N1 (aarch64)"


def test_the_bogomips_of_x86_are_not_taken_for_a_timer():
    assert machine._arm_timer_mhz("cpu family\t: 6\nBogoMIPS\t: 4000.02\n") is None


@pytest.mark.parametrize(("part", "is_emulated"), [("0x000", False), ("0x051", True)])
def test_of_the_cores_without_an_implementer_only_qemus_is_emulated(arm_host, part, is_emulated):
    found = arm_host([part, part], maker="0x00")
    assert found["machine"]["is_emulated"] is is_emulated
    assert ("emulated" in found["cpu_model"]) is is_emulated


@pytest.mark.parametrize(
    ("parts", "usable", "name"),
    [
        ([A55, A55, A76, A76], [0, 1], "Arm Cortex-A55"),
        ([A55, A55, A76, A76], [0, 1, 2, 3], "Arm Cortex-A76"),
        ([A76, A76, A55, A55], [0, 1, 2, 3], "Arm Cortex-A76"),
        ([N1, N1], [8, 9], "Arm Neoverse N1"),
    ],
    ids=["only little", "big last", "big first", "renumbered"],
)
def test_a_processor_is_named_after_the_fastest_core_that_the_run_may_use(
    arm_host, parts, usable, name
):
    assert arm_host(parts, usable)["cpu_model"] == name


@pytest.mark.parametrize(("slowest", "label"), [(40_000, "quiet"), (25_000, "unsteady")])
def test_a_machine_whose_speed_halves_is_not_called_quiet(slowest, label):
    counts = [50_000, 50_000, slowest] * 4
    windows = [
        window(variant, block, load="closed", count=count)
        for block, count in enumerate(counts)
        for variant in ("plain", "reference")
    ]
    summary = statistics.summarise(Run(Path(), manifest(["plain"]), windows))
    assert conditions.line(summary).endswith(f", {label} machine.")
    assert ("may not repeat" in " ".join(conditions.caveats(result_of(summary)))) == (
        label == "unsteady"
    )
