"""The logic of the benchmark's self-test (tests/stress/known_answers), on synthetic data."""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from tests.stress.known_answers import burner, burning, refusing, waiting
from ztransport_bench.plan.variants import CONTROLS
from ztransport_bench.record import Record
from ztransport_bench.stats import statistics

START_NOISE, BLOCK_NOISE, SEED = 0.004, 0.01, 3


def windows(burn: float, seed: int) -> Iterator[Record]:
    """Simulate measurement windows with noise per process start and per window.

    One variant uses more CPU than the others, by the fraction `burn`.
    """
    noise = random.Random(seed)
    names = [variant.name for variant in burning.COMPARED]
    for generation in range(burning.BLOCKS):
        starts = {name: noise.gauss(1, START_NOISE) for name in names}
        for name in names:
            cost = starts[name] * noise.gauss(1, BLOCK_NOISE)
            cost *= 1 + burn if name == burning.BURNED.name else 1
            yield {
                "block": generation,
                "order": names.index(name),
                "generation": generation,
                "variant": name,
                "workload": burning.WORK.name,
                "load": "open",
                "rate_asked": 1.0,
                "valid": True,
                "reasons": [],
                "count": 1_000,
                "sent": 1_000,
                "errors": {},
                "steal_share": 0.0,
                "generator_busy_share": 0.1,
                "seconds": 1.0,
                "cpu_us": {"generator": 1.0 * cost, "broker": 3.0 * cost},
                "histograms": None,
            }


@pytest.mark.slow
def test_injected_cpu_cost_is_detected_and_identical_variants_rarely_differ() -> None:
    runs = burning.repeats(list(windows(burning.BURN_SHARE, SEED)), rate=1.0)
    summaries = [statistics.summarise(run) for run in runs]
    burn, control = (
        [one for one in (burning.ratio(summary, name) for summary in summaries) if one is not None]
        for name in (burning.BURNED.name, CONTROLS[1])
    )
    assert len(burn) == len(control) == burning.REPEATS
    assert all(one.ratio.blocks == 12 for one in burn)
    assert sum(one.is_resolved for one in burn) >= 36, f"seed {SEED}"
    assert sum(one.is_resolved for one in control) <= burning.CALLED_DIFFERENT_MAX, f"seed {SEED}"


def test_the_predicted_p99_of_a_stalled_server_matches_a_simulated_schedule() -> None:
    sends = [number / waiting.RATE for number in range(int(waiting.WINDOW_S * waiting.RATE))]
    begin = waiting.STOPPED_AFTER_S
    waits = sorted(max(0.0, begin + waiting.STOP_S - at) if at >= begin else 0.0 for at in sends)
    p99_ms = waits[len(waits) * 99 // 100] * 1e3
    assert p99_ms == pytest.approx(waiting.theory_ms(waiting.STOP_S), rel=0.01)


def test_the_cpu_burner_spends_the_cost_of_each_request_exactly_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    clock = iter(range(0, 10**9, 1_000))
    monkeypatch.setattr(
        "tests.stress.known_answers.burner.time.thread_time_ns", lambda: next(clock)
    )
    burn = burner.Burner(100.0)

    class Asked:
        payload = b"x"

    for _ in range(64):
        assert burn(Asked()) == b"x"  # type: ignore[arg-type]
    burn.burn()
    assert next(clock) == 64 * 100 // 1_000 * 1_000 + 1_000 + 1_000
    burn.burn()
    assert next(clock) == 9_000 + 1_000 + 1_000


def test_the_fault_injector_kills_each_server_once_at_its_assigned_point_of_the_run(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    struck: list[str] = []

    class Timer:
        def __init__(self, _: float, _strike: object, words: tuple[str]) -> None:
            struck.append(words[0])

        def start(self) -> None: ...

    monkeypatch.setattr("tests.stress.known_answers.refusing.threading.Timer", Timer)
    killer = refusing.Killer({1: "broker", 2: "gateway"})
    for line in ("starting", "block 1/6, x", "block 2/6, x", "block 2/6, y", "block 3/6, x"):
        killer.tell(line)
    assert struck == ["broker", "gateway"]
