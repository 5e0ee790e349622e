"""The checks of `bench doctor`, the output of `bench list`, and the choice of cores."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from ztransport_bench import proxies
from ztransport_bench.cli import doctor, listing
from ztransport_bench.cli.doctor import Finding
from ztransport_bench.host import environment, machine, placement
from ztransport_bench.plan import variants, workloads

DOCTOR = "ztransport_bench.cli.doctor"


def found(check: str, monkeypatch: pytest.MonkeyPatch) -> list[Finding]:
    """Run one of the doctor's checks, without its one-second sampling pause."""
    monkeypatch.setattr(f"{DOCTOR}.time.sleep", lambda _: None)
    (chosen,) = (one for one in doctor.CHECKS if one.__name__ == f"_{check}")
    return list(chosen())


def test_every_problem_that_bench_doctor_reports_comes_with_a_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(f"{DOCTOR}.time.sleep", lambda _: None)
    findings = doctor.examine()
    assert {"load", "steal", "governor", "swap"} <= {finding.subject for finding in findings}
    assert all(finding.remedy for finding in findings if finding.level != doctor.GOOD)


def test_findings_are_printed_with_the_most_severe_first() -> None:
    shown = doctor.text(
        [
            Finding(doctor.GOOD, "a", "fine"),
            Finding(doctor.SPOILS, "b", "bad", "mend it"),
            Finding(doctor.WARNING, "c", "doubtful", "look"),
        ]
    )
    assert shown.splitlines() == [
        "error    b: bad → mend it",
        "warning  c: doubtful → look",
        "good     a: fine",
    ]


@pytest.mark.parametrize(
    ("governor", "level"),
    [("performance", doctor.GOOD), ("powersave", doctor.WARNING), (None, doctor.WARNING)],
)
def test_a_cpu_governor_other_than_performance_is_a_warning(
    governor: str | None, level: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(f"{DOCTOR}.machine.read", lambda _: governor)
    assert [finding.level for finding in found("speed", monkeypatch)] == [level]


def test_a_single_core_or_two_threads_of_one_core_invalidate_a_measurement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    same = dict.fromkeys(placement.ROLES, 0)
    monkeypatch.setattr(f"{DOCTOR}.placement", lambda: same)
    assert [finding.level for finding in found("cores", monkeypatch)] == [doctor.SPOILS]
    apart = {**same, "broker": 1}
    monkeypatch.setattr(f"{DOCTOR}.placement", lambda: apart)
    monkeypatch.setattr(f"{DOCTOR}.siblings_of", lambda _: {0, 1})
    levels = [finding.level for finding in found("cores", monkeypatch)]
    assert levels == [doctor.GOOD, doctor.SPOILS]


def test_overheating_swapping_and_a_cpu_quota_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    def zones(*_: object) -> Iterator[Path]:
        yield Path("temp")

    monkeypatch.setattr(Path, "glob", zones)
    monkeypatch.setattr(f"{DOCTOR}.machine.read", lambda _: "90000")
    assert found("heat", monkeypatch)[0].level == doctor.SPOILS
    monkeypatch.setattr(psutil, "swap_memory", lambda: SimpleNamespace(used=1 << 20))
    assert "1 MiB are swapped out" in found("memory", monkeypatch)[0].what
    monkeypatch.setattr(f"{DOCTOR}.machine.cpu_quota", lambda: 0.5)
    assert found("limits", monkeypatch)[0].subject == "CPU quota"


def test_a_debug_build_of_the_extension_or_generator_invalidates_a_measurement(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for extension, program, expected in (
        ("debug", "release", ["extension"]),
        ("release", "debug", ["generator"]),
        ("release", "release", []),
    ):
        built_with = {"profile": extension, "pgo": "yes"}
        monkeypatch.setattr(f"{DOCTOR}.built_with", built_with.copy)
        monkeypatch.setattr(f"{DOCTOR}.generator.about", lambda built=program: {"profile": built})
        findings = [one for one in found("build", monkeypatch) if one.level != doctor.GOOD]
        assert [finding.what.split()[1] for finding in findings] == expected
        assert {finding.level for finding in findings} <= {doctor.SPOILS}


def test_a_plain_build_is_a_warning_with_its_cause_and_remedy(monkeypatch):
    built_with = {"profile": "release", "pgo": "no", "why_no_pgo": "it is stale: record it"}
    monkeypatch.setattr(f"{DOCTOR}.built_with", built_with.copy)
    monkeypatch.setattr(f"{DOCTOR}.generator.about", lambda: {"profile": "release"})
    (finding,) = found("build", monkeypatch)
    assert (finding.level, finding.remedy) == (doctor.WARNING, "record it")
    assert finding.what.endswith("it is stale")
    built_with["pgo"] = "yes"
    assert [finding.level for finding in found("build", monkeypatch)] == [doctor.GOOD]


def test_a_fallback_from_trios_internals_is_a_warning_and_is_recorded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("ZTRANSPORT_SAFE_MODE", raising=False)
    assert [finding.level for finding in found("trio", monkeypatch)] == [doctor.GOOD]
    monkeypatch.setattr("trio.__version__", "0.99.0")
    (finding,) = found("trio", monkeypatch)
    assert finding.level == doctor.WARNING
    assert "for resuming, because Trio 0.99.0 is untested" in finding.what
    assert environment.collect()["trio_fallbacks"] == ["resuming"]


def test_a_missing_proxy_is_a_warning_with_its_remedy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proxies, "found", lambda: ({}, {"envoy": "no envoy: install envoy"}))
    (finding,) = found("proxies", monkeypatch)
    assert (finding.level, finding.remedy) == (doctor.WARNING, "no envoy: install envoy")
    assert "missing: no envoy: install envoy" in listing.text()


def test_bench_list_names_every_variant_workload_and_profile() -> None:
    text = listing.text()
    names = [*variants.VARIANTS, *workloads.load_workloads(), *workloads.load_profiles()]
    assert all(f"{name} " in text for name in names)


def test_client_and_server_get_different_physical_cores_if_possible() -> None:
    pairs = {0: {0, 2}, 1: {1, 3}, 2: {0, 2}, 3: {1, 3}}
    assert placement.two_cores([0, 1, 2, 3], pairs.__getitem__) == (0, 1)
    assert placement.two_cores([0, 2, 3], pairs.__getitem__) == (0, 3)
    assert placement.two_cores([0, 2], pairs.__getitem__) == (0, 2)
    assert placement.two_cores([5], lambda core: {core}) == (5, 5)
    assert placement.parsed_list("0,2-4\n") == {0, 2, 3, 4}


def test_a_record_keeps_only_the_kernel_options_that_affect_speed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    line = "root=/dev/secret mitigations=off nosmt console=ttyS0 -- --password 1"
    monkeypatch.setattr(machine, "read", lambda path: line if path.name == "cmdline" else None)
    assert machine.described()["kernel_options"] == ["mitigations=off", "nosmt"]
