"""A run's processes: a crash invalidates one window, and a TLS mismatch ends the run."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path

import pytest

from ztransport_bench import proxies
from ztransport_bench.host import cpu, tls_settings
from ztransport_bench.host.errors import InvalidMeasurement
from ztransport_bench.host.processes import BenchError, Program
from ztransport_bench.plan import variants, workloads
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Outcome, Session
from ztransport_bench.testbed.stack import Stack

pytestmark = pytest.mark.slow

PROXIED = variants.VARIANTS["proxy-tls:relay"]
WORK = workloads.workload("request-128-x1")
VIA_GATEWAY = workloads.workload("gateway-128-x64")
WINDOW_S = 0.05
_, MISSING = proxies.found()


@pytest.fixture
def running() -> Iterator[Session]:
    chosen = [PROXIED]
    with Session(chosen, {"broker", "gateway"}) as opened:
        opened.restart(3)
        yield opened


def measured(running: Session, work: workloads.Workload = WORK) -> Outcome:
    return running.measure(Asked(PROXIED, work, None, WINDOW_S, 0.0))


def pids_of(running: Session) -> dict[str, list[int]]:
    """Return, by role, the pids whose CPU time is read during a measurement through the proxy."""
    seen: dict[str, list[int]] = {}
    read = cpu.read

    def spy(pids: Mapping[str, list[int]], cores: Collection[int]) -> cpu.Reading:
        seen.update(pids)
        return read(pids, cores)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cpu, "read", spy)
        outcome = measured(running, VIA_GATEWAY)
        assert outcome.measured is not None, outcome.mishaps
    return seen


def killing(pid: int) -> Callable[[Mapping[str, list[int]], Collection[int]], cpu.Reading]:
    """Return a replacement for `cpu.read` that kills a process as the measurement begins."""
    read = cpu.read

    def kill(pids: Mapping[str, list[int]], cores: Collection[int]) -> cpu.Reading:
        # CPU time is read again at the end of the measurement, when the process is already dead.
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
        return read(pids, cores)

    return kill


@pytest.mark.sample("gateway", "generator")
@pytest.mark.parametrize("role", ["broker", "gateway", "server_proxy", "generator"])
def test_a_killed_process_invalidates_only_the_current_window(role: str, running: Session) -> None:
    pids = pids_of(running)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cpu, "read", killing(pids[role][0]))
        failed = measured(running, VIA_GATEWAY)
    assert failed.mishaps
    if role == "generator":
        assert "generator ended" in failed.mishaps[0]
    else:
        assert failed.mishaps[0].startswith(role.replace("_", " "))
        assert failed.mishaps[0].endswith("was ended by SIGKILL")
    after = measured(running, VIA_GATEWAY)
    assert after.mishaps == ()
    assert after.measured is not None
    assert after.measured.said["errors"] == {}
    assert after.measured.said["completed"] > 0


def replaced(stack: Stack) -> str | None:
    """Read `stack.ended` through a call, so that type checkers do not narrow its value."""
    return stack.ended


def test_a_worker_process_that_its_parent_replaces_is_detected(tmp_path: Path) -> None:
    """A shell loop imitates nginx, whose master keeps running and replaces a dead worker."""
    replacing = Program("sh", ["sh", "-c", "while :; do sleep 999; done"], tmp_path / "errors")
    try:
        while len(replacing.pids) < 2:
            assert replacing.ended is None
        stack = Stack(PROXIED, {"server_proxy": replacing}, pids={"server_proxy": replacing.pids})
        assert replaced(stack) is None
        os.kill(replacing.pids[1], signal.SIGKILL)
        while (reason := replaced(stack)) is None:
            assert replacing.ended is None
        assert reason.startswith("server proxy sh: 1 of its processes ended and ")
        assert replacing.ended is None
    finally:
        replacing.close()


@pytest.mark.skipif("nginx" in MISSING, reason=MISSING.get("nginx", "it is here"))
def test_a_killed_nginx_worker_invalidates_only_the_current_window() -> None:
    nginx = variants.VARIANTS["proxy-tls:nginx"]
    spec = Asked(nginx, WORK, None, WINDOW_S, 0.0)
    with Session([nginx], {"broker"}) as running:
        running.restart(0)
        worker = running.stack(nginx).pids["server_proxy"][1]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(cpu, "read", killing(worker))
            failed = running.measure(spec)
        assert failed.mishaps
        assert failed.mishaps[0].startswith("server proxy nginx: 1 of its processes ended")
        after = running.measure(spec)
        assert after.mishaps == ()


def test_closing_a_benchmark_session_ends_all_its_processes() -> None:
    chosen = [PROXIED]
    with Session(chosen, {"broker", "gateway"}) as opened:
        opened.restart(0)
        opened.verify(PROXIED)
        pids = [pid for of_role in pids_of(opened).values() for pid in of_role]
    assert len(pids) >= 4
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


def test_a_variant_that_negotiates_other_tls_parameters_fails_verification(
    running: Session, monkeypatch: pytest.MonkeyPatch
) -> None:
    running.verify(PROXIED)
    other = {**tls_settings.NEGOTIATED, "version": "TLSv1.2"}
    monkeypatch.setattr(tls_settings, "NEGOTIATED", other)
    with pytest.raises(InvalidMeasurement, match="proxy-tls:relay negotiated .* X25519, which"):
        running.verify(PROXIED)


def test_an_unreachable_variant_fails_verification_in_one_line(running: Session) -> None:
    running.stack(PROXIED).entries["broker"] = 1
    with pytest.raises(BenchError, match="^proxy-tls:relay does not work: [^\n]+$"):
        running.verify(PROXIED)


def test_a_generator_that_stalls_through_a_window_does_not_fail_the_variant(running, monkeypatch):
    (agent,) = running.hosts.generators
    prepare, result, stalls = agent.prepare, agent.result, []

    def prepare_stalled(spec):
        prepare(dataclasses.replace(spec, calls_max=0) if stalls else spec)

    monkeypatch.setattr(agent, "prepare", prepare_stalled)
    monkeypatch.setattr(agent, "result", lambda: {**result(), **(stalls.pop() if stalls else {})})
    stalls.append({"seconds": 1.0})
    running.verify(PROXIED)
    stalls.append({"seconds": 1.0})
    assert measured(running).measured.said["completed"] > 0


def test_a_gateway_workload_uses_a_plaintext_broker_even_in_the_mutual_tls_variant():
    mtls = variants.VARIANTS["mtls"]
    with Session([mtls], {"broker", "gateway"}) as opened:
        opened.begin(0)
        stack = opened.stack(mtls)
        behind, direct = (stack.pids_of(entry)["broker"][0] for entry in ("gateway", "broker"))
        assert b"--plaintext" in Path(f"/proc/{behind}/cmdline").read_bytes()
        assert b"--client-auth" in Path(f"/proc/{direct}/cmdline").read_bytes()


def test_a_proxy_that_does_not_start_is_skipped_with_the_reason(monkeypatch):
    broken = dataclasses.replace(proxies.KINDS["relay"], configure=lambda *_: {"relay.json": "?"})
    monkeypatch.setitem(proxies.KINDS, "relay", broken)
    plain = variants.VARIANTS["plain"]
    with Session([plain, PROXIED], {"broker"}) as opened:
        opened.begin(0)
        assert opened.variants == [plain]
        assert opened.skipped[PROXIED.name].startswith("relay did not start: ")


def test_an_emulated_round_trip_adds_latency_and_its_relays_cpu_is_not_counted():
    plain = variants.VARIANTS["plain"]
    with Session([plain], {"broker"}, rtt_s=0.02) as opened:
        opened.begin(0)
        spent = opened.measure(Asked(plain, WORK, None, WINDOW_S, 0.0)).measured.spent
    assert opened.round_trip_us >= 20_000
    assert {role for role, used in spent.cpu_s.items() if used is not None} == {
        "generator",
        "broker",
    }


def test_a_variant_shares_its_clusters_broker_until_that_fails():
    direct = variants.VARIANTS["mtls"]
    cluster = dataclasses.replace(direct, is_cluster=True)
    spec = Asked(direct, WORK, None, WINDOW_S, 0.0)
    with Session([cluster, direct], {"broker"}) as opened:
        opened.begin(0)
        assert opened.hops.keys() == {direct.key, cluster.key}
        (pid,) = opened.stack(direct).pids_of("broker")["broker"]
        assert opened.stack(cluster).pids_of("gateway")["broker"] == [pid]
        os.kill(pid, signal.SIGKILL)
        assert opened.measure(spec).mishaps
        assert opened.measure(spec).measured.spent.cpu_s["broker"] > 0
