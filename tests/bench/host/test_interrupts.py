"""On a kernel that leaves interrupts out of CPU time, cores are still judged rightly."""

import time
from statistics import median

import pytest

from tests.support.bench_choices import run_of
from ztransport_bench.host import cpu, environment, interrupts
from ztransport_bench.report import answer
from ztransport_bench.result import evaluate

WINDOW_S = 0.023
HIDDEN_SHARE = 0.3


@pytest.mark.parametrize(("counted", "is_hidden"), [(1, False), (0.7, True), (0, False)])
def test_a_clock_that_misses_part_of_a_busy_threads_time_is_detected(
    monkeypatch, counted, is_hidden
):
    monkeypatch.setattr(time, "thread_time_ns", lambda: int(counted * time.perf_counter_ns()))
    assert interrupts.are_hidden.__wrapped__() == is_hidden


def windows_of(monkeypatch, tmp_path, own_share, others_share=0.0):
    """Measure short windows on one core of such a kernel, whose /proc/stat has whole ticks."""
    now_s = 0.0
    monkeypatch.setattr(interrupts, "are_hidden", lambda: True)
    monkeypatch.setattr(cpu, "STAT", tmp_path / "stat")
    monkeypatch.setattr(time, "perf_counter_ns", lambda: int(1e9 * now_s))
    counted_share = (1 - HIDDEN_SHARE) * own_share
    monkeypatch.setattr(environment, "cpu_ns", lambda _: int(1e9 * now_s * counted_share))

    def read():
        shares = (
            counted_share + others_share,
            1 - own_share - others_share,
            own_share - counted_share,
        )
        user, idle, softirq = (int(now_s * share / cpu.TICK_S) for share in shares)
        cpu.STAT.write_text(f"cpu1 {user} 0 0 {idle} 0 0 {softirq} 0 0 0\n")
        return cpu.read({"broker": [0]}, {1})

    recent = []
    for _ in range(100):
        begin = read()
        now_s += WINDOW_S
        recent.append(cpu.spent(begin, read()))
        yield cpu.combined([cpu.pooled(recent)], WINDOW_S)


@pytest.mark.parametrize("share", [0.3, 0.85, 1.0])
def test_a_cores_busy_share_includes_its_interrupts(monkeypatch, tmp_path, share):
    for spent in list(windows_of(monkeypatch, tmp_path, share))[50:]:
        assert spent.server_busy_share == pytest.approx(share, abs=0.03)


@pytest.mark.parametrize("others", [0.0, 0.3])
def test_interrupts_are_not_the_load_of_other_programs(monkeypatch, tmp_path, others):
    windows = list(windows_of(monkeypatch, tmp_path, 0.7, others))[50:]
    assert median(spent.foreign_share for spent in windows) == pytest.approx(others, abs=0.03)


@pytest.mark.parametrize("is_hidden", [False, True])
def test_the_result_says_that_cpu_time_leaves_out_interrupts(is_hidden):
    run = run_of()
    run.manifest["environment"]["machine"] = {"hides_interrupt_time": is_hidden}
    text = str(answer.of(evaluate(run)))
    assert ("CPU time leaves out interrupts" in text) == is_hidden
