"""The description of the machine and the programs that a record keeps for reproducibility."""

from __future__ import annotations

import ast
import json
import os
import shutil
import struct
import subprocess
import tomllib
from importlib import resources
from pathlib import Path
from types import SimpleNamespace

import jsonschema
import psutil
import pytest

from tests.support.bench_runs import manifest
from ztransport import _ztransport as extension
from ztransport_bench import proxies
from ztransport_bench.host import environment, interface, machine, tls_settings
from ztransport_bench.record import open_run

ROOT = Path(__file__).resolve().parents[3]
KEPT = ROOT / "tests/compat/record-0.1.0.dev0"


def schema() -> dict[str, object]:
    """Load the manifest's schema, with every key of the environment made required."""
    text = resources.files("ztransport_bench.record").joinpath("schemas/manifest.json").read_text()
    found: dict[str, object] = json.loads(text)
    strict = found["properties"]["environment"]  # type: ignore[index]
    strict["required"] = list(strict["properties"])
    inner = strict["properties"]["machine"]
    inner["required"] = list(inner["properties"])
    return found


def test_the_extension_reports_the_tls_crate_versions_of_cargo_lock() -> None:
    lock = tomllib.loads((ROOT / "Cargo.lock").read_text(encoding="utf-8"))
    built = extension.built_with()
    for name in ("rustls", "aws-lc-rs", "aws-lc-sys"):
        locked = [one["version"] for one in lock["package"] if one["name"] == name]
        assert [built[name]] == locked, f"built with another {name}: make build"


def test_the_collected_environment_has_every_key_of_the_manifest_schema() -> None:
    made = manifest() | {"environment": environment.collect()}
    jsonschema.Draft202012Validator(schema()).validate(made)


def test_an_older_manifest_without_the_newer_keys_loads_unchanged(tmp_path: Path) -> None:
    shutil.copytree(KEPT, tmp_path, dirs_exist_ok=True)
    old = json.loads((KEPT / "manifest.json").read_text(encoding="utf-8"))
    old.pop("tls", None)
    for name in ("built_with", "idle"):
        old["environment"].pop(name, None)
    (tmp_path / "manifest.json").write_text(json.dumps(old), encoding="utf-8")
    assert open_run(tmp_path).manifest == old


def test_the_relay_reports_the_same_tls_library_as_the_extension() -> None:
    built = extension.built_with()
    described = proxies.KINDS["relay"].find().tls_library
    assert described == f"rustls {built['rustls']} (aws-lc-rs {built['aws-lc-rs']})"


def test_broker_and_gateway_use_the_default_idle_strategy_that_the_record_states() -> None:
    described = environment.idle_strategies()
    assert set(described.values()) <= {"sleep", "adaptive", "spin"}
    for role in ("broker/_server", "gateway/_server"):
        source = ast.parse((ROOT / f"python/ztransport/{role}.py").read_text(encoding="utf-8"))
        opened = [one for one in ast.walk(source) if isinstance(one, ast.Call)]
        given = {word.arg for call in opened for word in call.keywords}
        assert "idle" not in given, f"{role} chooses its own: say which in idle_strategies"


def test_the_environments_sha256_digests_depend_on_the_benchmarks_data_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    before = environment.collect()["sha256"]
    monkeypatch.setattr(environment, "DATA", ("record/schemas/window.json",))
    assert set(environment.collect()["sha256"].values()).isdisjoint(before.values())  # type: ignore[attr-defined]


def test_the_certificate_description_has_its_key_signature_and_chain_size() -> None:
    described = tls_settings.certificate(tls_settings.new_pems()["chain"])
    assert (described["key"], described["signature"]) == (
        "ECDSA secp256r1",
        "ecdsa_secp256r1_sha256",
    )
    assert described["chain_certificates"] == 2  # the leaf and its CA
    assert 300 < int(str(described["chain_bytes"])) < 2_000


def test_network_offload_settings_are_read_for_loopback_and_are_none_for_an_unknown_interface() -> (
    None
):
    offloads = interface.offloads(machine.LOOPBACK)
    assert offloads is not None
    assert offloads.keys() == interface.OFFLOADS.keys()
    assert interface.offloads("nowhere0") is None
    assert interface.queueing("nowhere0") is None


@pytest.mark.skipif(shutil.which("ip") is None, reason="no ip(8) to compare with")
def test_the_queueing_discipline_matches_the_output_of_ip_link() -> None:
    ip = subprocess.run(["ip", "link", "show", "lo"], capture_output=True, text=True, check=True)
    words = ip.stdout.split()
    assert interface.queueing("lo") == words[words.index("qdisc") + 1]


def test_netlink_attributes_are_parsed_at_four_byte_alignment() -> None:
    name = struct.pack("=HH3sx", 7, 3, b"lo\0")
    kind = struct.pack("=HH8s", 12, interface.IFLA_QDISC, b"noqueue\0")
    assert dict(interface._attributes(name + kind)) == {3: b"lo\0", 6: b"noqueue\0"}
    assert dict(interface._attributes(name + b"\0\0\0\0" + kind)) == {3: b"lo\0"}


GIT = ("git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")


def repository(folder: Path) -> str:
    for arguments in (("init",), ("commit", "--allow-empty", "--message=one")):
        subprocess.run([*GIT, *arguments], cwd=folder, check=True, capture_output=True)
    done = subprocess.run(
        [*GIT, "rev-parse", "HEAD"], cwd=folder, check=True, capture_output=True, text=True
    )
    return done.stdout.strip()


def test_the_commit_is_recorded_only_for_a_checkout_and_not_for_an_enclosing_repository(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = repository(tmp_path)
    for checkout in (tmp_path, tmp_path / ".venv/lib"):
        monkeypatch.setattr(environment, "CHECKOUT", checkout)
        found = environment.collect()
        assert (found["commit"], found["commit_is_dirty"]) == (None, False)
    (tmp_path / "rust/py").mkdir(parents=True)
    (tmp_path / "rust/py/Cargo.toml").touch()
    monkeypatch.setattr(environment, "CHECKOUT", tmp_path)
    assert environment.collect()["commit"] == commit


@pytest.mark.parametrize(
    ("cgroup", "files", "quota"),
    [
        ("0::/a/b", {"a/cpu.max": "150000 100000", "a/b/cpu.max": "max 100000"}, 1.5),
        ("0::/", {"cpu.max": "max 100000"}, None),
        (
            "3:cpu,cpuacct:/job",
            {"cpu,cpuacct/cpu.cfs_quota_us": "50000", "cpu,cpuacct/cpu.cfs_period_us": "100000"},
            0.5,
        ),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, None),
    ],
)
def test_the_cpu_quota_is_found_in_any_ancestor_cgroup_of_v1_or_v2(
    cgroup, files, quota, monkeypatch
):
    texts = {"/proc/self/cgroup": cgroup} | {f"/sys/fs/cgroup/{k}": v for k, v in files.items()}
    monkeypatch.setattr(machine, "read", lambda path: texts.get(str(path)))
    assert machine.cpu_quota() == quota


@pytest.mark.parametrize(
    ("info", "name"),
    [
        ("model\t\t: 1\nmodel name\t: AMD EPYC 7763\n", "AMD EPYC 7763"),
        ("CPU implementer\t: 0x41\nCPU part\t: 0xd40\n", "Arm Neoverse V1"),
        ("CPU implementer\t: 0xc0\nCPU part\t: 0xac3\n", "Ampere part 0xac3"),
        (
            "CPU implementer\t: 0x41\nCPU part\t: 0xd08\n\nModel\t\t: Raspberry Pi 4\n",
            "Arm Cortex-A72 (Raspberry Pi 4)",
        ),
    ],
)
def test_the_cpu_model_name_is_parsed_from_cpuinfo_on_x86_and_arm(info, name, monkeypatch):
    monkeypatch.setattr(machine, "is_emulated", lambda: False)
    assert environment._cpu_model(info) == name


def test_an_arm_program_on_an_x86_kernel_is_detected_as_emulated(monkeypatch):
    monkeypatch.setattr(machine, "read", lambda path: "x86_64" if path.name == "arch" else None)
    for architecture, emulated in (("aarch64", True), ("x86_64", False)):
        monkeypatch.setattr("platform.machine", lambda own=architecture: own)
        assert machine.is_emulated() is emulated


def test_pinning_a_process_skips_a_thread_that_has_exited(monkeypatch):
    with (
        subprocess.Popen(["true"]) as ended,
        subprocess.Popen(["cat"], stdin=subprocess.PIPE) as live,
    ):
        ended.wait()
        threads = [SimpleNamespace(id=one.pid) for one in (ended, live)]
        monkeypatch.setattr(psutil.Process, "threads", lambda _: threads)
        environment.pin(live.pid, core := min(os.sched_getaffinity(0)))
        assert os.sched_getaffinity(live.pid) == {core}


def test_a_core_whose_number_exceeds_the_cpu_count_is_pinned_as_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pinned: set[int] = set()
    monkeypatch.setattr(os, "cpu_count", lambda: 4)
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, cores: pinned.update(cores))
    environment.pin(os.getpid(), 6)
    assert pinned == {6}
