"""Turns a run's calibration into its schedule: the order, length and load of each measurement."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from ztransport_bench.plan import variants
from ztransport_bench.plan.workloads import Profile, Workload
from ztransport_bench.run import blocks, calibration
from ztransport_bench.run.blocks import Cell, Place, Series
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.driver import KEPT_WARM_UP_SHARE, Asked

__all__ = ["REFERENCE_WORK", "Schedule"]

REFERENCE_WORK = Workload(
    name="reference", title="", pattern="request", payload_bytes=128, window=1_024
)
"""The load that tracks the machine's speed between runs. If it changes, `bench compare` can no
longer correct for drift against stored runs.
"""
REFERENCE_S_MAX = 0.25


class Schedule:
    """The planned measurements of a calibrated run. Pure: it neither measures nor reads a clock."""

    def __init__(
        self,
        profile: Profile,
        calibrations: Mapping[str, Calibration],
        sweeps: Mapping[str, Sequence[float]],
        seed: int,
    ) -> None:
        self._profile, self._calibrations = profile, calibrations
        self._sweeps, self._seed = sweeps, seed
        self._variants = {
            name: {one.name: one for one in profile.variants_of(name)} for name in profile.workloads
        }

    def places(self) -> Iterator[Place]:
        """Yield every planned measurement in running order.

        A workload's closed loop comes first, because its open loop needs the peak throughput.
        """
        profile = self._profile
        closed = [None] if profile.closed_s else []
        reference = [] if profile.targets else [variants.REFERENCE.name]
        series = [
            Series(
                name,
                rate,
                self._closed(name)[1] if rate is None else 1,
                {*self._variants[name], *reference},
                profile.blocks_of(name) if rate is None else profile.open_blocks_of(name),
            )
            for name in profile.workloads
            for rate in (*closed, *self._sweeps.get(name, ()))
        ]
        return blocks.plan(profile.variants, series, profile.blocks, self._seed)

    def is_only_window(self, cell: Cell) -> bool:
        """Whether a variant, workload and load are measured only once per repetition.

        If so, one invalid measurement loses that whole repetition for them.
        """
        return cell.rate is not None or self._closed(cell.workload)[1] == 1

    def expected_s(self, cell: Cell) -> float:
        """The seconds that a measurement takes, with warm-up and the wait for the last reply."""
        found = self._calibrations[cell.workload]
        is_queued = cell.rate is None and cell.variant != variants.REFERENCE.name
        wait_s = max(found.latency_s, found.tail_s, found.drain_s if is_queued else 0.0)
        return self._seconds(cell) * (1 + KEPT_WARM_UP_SHARE) + wait_s + found.overhead_s

    def asked(self, place: Place, peak: float) -> Asked:
        """Specify the measurement at `place`. `peak` is its variant's closed-loop throughput."""
        cell, seconds = place.cell, self._seconds(place.cell)
        warm_up_s = max(self._profile.warm_up_s, seconds * KEPT_WARM_UP_SHARE)
        if cell.variant == variants.REFERENCE.name:
            variant = variants.REFERENCE
            return Asked(variant, REFERENCE_WORK, None, seconds, warm_up_s, keeps_connections=True)
        work, found = self._profile.work(cell.workload), self._calibrations[cell.workload]
        work = work.with_in_flight(found.in_flight.get(cell.variant, work.in_flight))
        return Asked(
            self._variants[cell.workload][cell.variant],
            work,
            cell.rate,
            seconds,
            warm_up_s,
            blocks.schedule_seed(place, self._seed),
            calibration.in_flight_max(work, cell.rate or 0, peak, found.latency_s),
            keeps_connections=True,
        )

    def _closed(self, name: str) -> tuple[float, int]:
        return calibration.closed_windows(self._profile, name, self._calibrations[name])

    def _seconds(self, cell: Cell) -> float:
        if cell.rate is not None:
            own = self._calibrations[cell.workload]
            return calibration.open_window_s(self._profile, cell.rate, own.latency_s, own.tail_s)
        seconds = self._closed(cell.workload)[0]
        return min(seconds, REFERENCE_S_MAX) if cell.variant == variants.REFERENCE.name else seconds
