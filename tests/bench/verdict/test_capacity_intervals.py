"""The intervals of the shares of capacity, on simulated queues whose true shares are known."""

import math
from dataclasses import dataclass
from statistics import fmean, median

import numpy as np
import pytest

from ztransport_bench.run import capacity_search
from ztransport_bench.stats import staircase_steps
from ztransport_bench.stats.intervals import Round

pytestmark = pytest.mark.slow

BUDGET_S, WINDOW_S, RUNS = 0.01, 0.25, 150
PEAKS = {"plain": 12_000, "tls": 8_000, "proxy": 3_000}
BLOCK_NOISE, ROUND_NOISE, WINDOW_NOISE = 0.15, 0.1, 0.12


@dataclass(frozen=True)
class Server:
    """One queue with Poisson arrivals. `pauses` is the chance of one in a window."""

    pauses: float = 0.03
    wait_s: float = 0.0
    rtt_s: float = 0.0
    batches: bool = False
    drift: float = 1.0
    """A factor on the noise of the machine's speed."""

    def p99_s(self, noise, rate, peak):
        due = np.sort(noise.random(1 + noise.poisson(rate * WINDOW_S))) * WINDOW_S
        work = noise.exponential(1 / peak, due.size) / (4 if self.batches else 1)
        if noise.random() < self.pauses:
            work[noise.integers(due.size)] += 0.03
        total = np.cumsum(work)
        times = total + np.maximum.accumulate(due - total + work) - due
        times += self.rtt_s + self.wait_s * noise.uniform(0.5, 1.5, due.size)
        if self.batches:  # batches grow with the load, and so does the wait for one
            times += 0.008 * rate / peak * noise.random(due.size)
        return float(np.sort(times)[math.ceil(0.99 * due.size) - 1])

    def capacity(self, noise, peak):
        """Bisect for the rate at which three of four windows pass."""
        low, high = peak / 8, 2 * peak
        for _ in range(8):
            rate = math.sqrt(low * high)
            speeds = noise.lognormal(
                0, self.drift * math.hypot(BLOCK_NOISE, ROUND_NOISE, WINDOW_NOISE), 1_000
            )
            passing = fmean(self.p99_s(noise, rate, peak * speed) <= BUDGET_S for speed in speeds)
            low, high = (rate, high) if passing > staircase_steps.PASSING else (low, rate)
        return rate

    def staircase(self, noise, capacities):
        rates = {name: rate * noise.lognormal(0, 0.25) for name, rate in capacities.items()}
        for block, speed in enumerate(noise.lognormal(0, self.drift * BLOCK_NOISE, 6)):
            for number, pace in enumerate(noise.lognormal(0, self.drift * ROUND_NOISE, 10)):
                size, place = (
                    capacity_search.STEP * noise.uniform(0.5, 1.5),
                    Round(block, block, number),
                )
                for name, rate in rates.items():
                    peak = (
                        PEAKS[name] * speed * pace * noise.lognormal(0, self.drift * WINDOW_NOISE)
                    )
                    p99_s = self.p99_s(noise, rate, peak)
                    failure = "p99" if p99_s > BUDGET_S else None
                    yield staircase_steps.Step("", name, place, rate, failure, 1e6 * p99_s)
                    rates[name] = capacity_search.next_rate(
                        rate, WINDOW_S, size, has_passed=not failure
                    )


SERVERS = {
    "queue": Server(),
    "batching": Server(batches=True),
    "pauses": Server(pauses=0.12),
    "waiting handler": Server(wait_s=0.003),
    "rtt": Server(rtt_s=0.005),
    "batching, steady machine": Server(pauses=0, batches=True, drift=0.2),
    "rtt, steady machine": Server(pauses=0, rtt_s=0.005, drift=0.2),
}


def coverage_and_width(runs, truth, name):
    shares = [
        staircase_steps.capacity_ratio(
            *([step for step in run if step.variant == own] for own in (name, "plain"))
        )
        for run in runs
    ]
    held = fmean(share.low <= truth[name] / truth["plain"] <= share.high for share in shares)
    return held, median(share.high / share.low for share in shares)


@pytest.mark.sample("queue")
@pytest.mark.parametrize("server", SERVERS.values(), ids=SERVERS)
def test_fitted_intervals_are_narrower_and_hold_the_true_share_in_nine_of_ten_runs(server):
    noise = np.random.default_rng(1)
    truth = {name: server.capacity(noise, peak) for name, peak in PEAKS.items()}
    runs = [list(server.staircase(noise, truth)) for _ in range(RUNS)]
    fitted = [staircase_steps._correct_rates(run, BUDGET_S) for run in runs]
    for name in ("tls", "proxy"):
        before, (held, width) = (coverage_and_width(own, truth, name) for own in (runs, fitted))
        print(f"{name}: {held:.0%} within x{width:.2f}; unfitted {before[0]:.0%}, x{before[1]:.2f}")
        assert held >= 0.9
        assert width < before[1]
