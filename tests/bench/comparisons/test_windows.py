"""The closed-loop measurement windows that the comparisons share."""

from __future__ import annotations

from types import SimpleNamespace

import trio

from comparisons import windows
from ztransport_bench.host import environment


async def test_a_closed_loop_records_one_latency_per_call(monkeypatch) -> None:
    calls = 0
    monkeypatch.setattr(windows, "time", SimpleNamespace(perf_counter_ns=lambda: calls * 500_000))

    async def call() -> None:
        nonlocal calls
        calls += 1
        await trio.lowlevel.checkpoint()

    phase = windows.phase(0.002)
    await windows.repeat(call, phase)
    assert (calls, phase.latencies_ns) == (4, [500_000] * 4)


def test_a_window_has_a_p99_only_with_at_least_100_calls() -> None:
    begin = windows.Reading(0, 0, (0,))
    end = windows.Reading(1_000_000_000, 500_000_000, (250_000_000,))
    few = windows.window(begin, end, 3, [3_000, 1_000, 2_000])
    assert (few.p50_us, few.p99_us, few.own_cpu_s, few.cpu_s) == (2.0, None, 0.5, [0.25])
    many = windows.window(begin, end, 100, [n * 1_000 for n in range(100)])
    assert (many.p50_us, many.p99_us) == (50.0, 99.0)


def test_a_process_that_does_not_exist_has_zero_cpu_time_and_memory() -> None:
    gone = 2**22 - 1
    assert environment.cpu_ns(gone) == environment.resident_bytes(gone) == 0
