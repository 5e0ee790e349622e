"""A run: calibration, blocks, and a record that is readable at every moment."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from itertools import groupby
from pathlib import Path

from ztransport_bench.analysis import validity
from ztransport_bench.analysis.histograms import decoded
from ztransport_bench.analysis.record import SCHEMA_VERSION, Record, RunDirectory, timestamp
from ztransport_bench.host import environment, tls_settings
from ztransport_bench.host.cpu import unmeasured
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan import variants
from ztransport_bench.plan.workloads import Profile
from ztransport_bench.run import calibration, manifest
from ztransport_bench.run.agent import Checked
from ztransport_bench.run.blocks import Cell, Place, cells, plan, schedule_seed
from ztransport_bench.run.driver import Asked, Measured
from ztransport_bench.run.hosts import Hosts
from ztransport_bench.run.session import Outcome, Session

__all__ = ["faults", "run", "window"]

PEAK_WINDOWS = 3
REPEATS_MAX = 3
REPEATS_SHARE_MAX = 0.5
"""Of a run's spare time: the rest is for starts and for slow windows."""
PROVISIONAL_S_MAX = 45.0

Told = Callable[[str], None]
Shown = Callable[[RunDirectory], None]


def run(
    profile: Profile,
    directory: Path,
    tell: Told,
    *,
    seed: int | None,
    command: str,
    hosts: Hosts | None = None,
    provisional: Shown = lambda _: None,
) -> RunDirectory:
    """Measure a profile into a directory, or resume what an earlier run left there.

    Without a seed one is drawn, or the earlier run's is kept. `tell` gets a line of progress before
    each step, and `provisional` the record once, as soon as it has a first answer. Raises
    BenchError; what was measured until then is kept, as it is at a KeyboardInterrupt.
    """
    hosts, custom = hosts or Hosts.local(), profile.custom
    new = manifest.planned(profile, hosts, seed, command)
    profile = replace(profile, variants=tuple(new["scenario"]["variants"]))
    session = Session(
        variants.chosen(profile.variants),
        {profile.work(name).via for name in profile.workloads},
        hosts,
        work=custom,
        cipher_suite=profile.cipher_suite,
        rtt_s=profile.rtt_s,
    )
    with manifest.alone(directory), session:
        checked = hosts.broker.check_handler() if custom and custom.handler else None
        profile = replace(profile, custom=custom and calibration.fitted(custom, checked))
        record = manifest.opened(directory, new)
        tell(f"recording into {directory}")
        begin, before = time.monotonic(), record.manifest["measuring_seconds"]
        try:
            _Run(session, record, profile, tell, checked, provisional).measure()
        finally:
            record.update(measuring_seconds=round(before + time.monotonic() - begin, 1))
        afterwards = {"load_average_after": environment.load_average()} if hosts.is_local else {}
        record.finish(environment={**record.manifest["environment"], **afterwards})
        return record


class _Run:
    """One sitting of a run."""

    def __init__(
        self,
        session: Session,
        record: RunDirectory,
        profile: Profile,
        tell: Told,
        checked: Checked | None = None,
        provisional: Shown | None = None,
    ) -> None:
        self._session, self._record, self._profile, self._tell = session, record, profile, tell
        self._handler_s, self._provisional = checked.seconds if checked else 0.0, provisional
        self._seed = record.manifest["seed"]
        self._generation = 1 + max((one["generation"] for one in record.windows), default=-1)

    def measure(self) -> None:
        """Measure all that is not measured yet, or what there is time for: at least a block."""
        started = time.monotonic()
        done = {(one["block"], _cell(one)) for one in self._record.windows}
        places = plan(self._prepare(), self._profile.blocks, self._seed)
        left = [place for place in places if (place.block, place.cell) not in done]
        self._end = started + len(left) * self._profile.window_s + self._profile.spare_s
        self._started, self._left = started, len(left)
        for number, (_, block) in enumerate(groupby(left, lambda place: place.block)):
            generation = self._generation + number // self._profile.blocks_per_generation
            if number and self._spare_s(0) < 0:
                return
            if generation != self._session.generation:
                self._session.restart(generation)
            self._measure_block(list(block))

    def _measure_block(self, places: list[Place]) -> None:
        """Measure each place, then repeat those that the machine disturbed while there is time."""
        disturbed = []
        for place in places:
            if place.block and self._spare_s(0) < 0:
                return
            if time.monotonic() - self._started > PROVISIONAL_S_MAX:
                self._show_once()
            disturbed += [] if self._measure_place(place) else [place]
            self._left -= 1
        if self._left:
            self._show_once()
        kept_s = (1 - REPEATS_SHARE_MAX) * self._profile.spare_s
        for _ in range(REPEATS_MAX):
            disturbed = [
                place
                for place in disturbed
                if self._spare_s(self._left + 1) > kept_s and not self._measure_place(place)
            ]

    def _prepare(self) -> list[Cell]:
        """Start all variants and calibrate; return the cells of a block."""
        session = self._session
        self._tell(f"starting {len(session.variants)} variants")
        session.begin(self._generation)
        names = tuple(one.name for one in session.variants)
        self._profile = replace(self._profile, variants=names)
        self._record.update(
            tls={
                "certificate": tls_settings.certificate(session.pems["chain"]),
                "hops": session.hops,
            },
            skipped={**self._record.manifest["skipped"], **session.skipped},
            round_trip_us=session.round_trip_us,
        )
        for name, reason in self._record.manifest["skipped"].items():
            self._tell(f"skipping {name}: {reason}")
        self._calibrate()
        return cells(self._profile, self._record.manifest["scenario"]["sweeps"])

    def _show_once(self) -> None:
        show, self._provisional = self._provisional, None
        if show is not None:
            show(self._record)

    def _spare_s(self, left: int) -> float:
        """The time that is left when so many more windows take no longer than planned."""
        return self._end - time.monotonic() - left * self._profile.window_s

    def _measure_place(self, place: Place) -> bool:
        """Record a window; return False if the machine disturbed it."""
        cell = place.cell
        left_s = round(max(0.0, min(self._left * self._profile.window_s, self._spare_s(0))))
        self._tell(
            f"block {place.block + 1}/{self._profile.blocks}, "
            f"{left_s // 60}:{left_s % 60:02d} left: {cell.variant}, {cell.workload}, "
            f"{cell.load} loop"
        )
        found = self._window(place)
        self._record.append(found)
        return bool(found["valid"]) or not validity.is_of_the_machine(found["reasons"])

    def _calibrate(self) -> None:
        """Find plaintext's peak in every workload that needs one, and set the offered rates."""
        profile, found = self._profile, self._record.manifest["scenario"]
        peaks = dict(found["peaks"])
        for name in profile.workloads:
            if name not in peaks and name not in profile.throughput_only:
                self._tell(f"calibrating {name}")
                peaks[name] = self._peak(name)
        sweeps = {
            name: calibration.sweep(profile, profile.work(name), peaks[name]) for name in peaks
        }
        measured = {
            "peaks": peaks,
            "sweeps": sweeps,
            "rates": {name: rates[-1] for name, rates in sweeps.items() if rates},
            "titles": {name: profile.work(name).title for name in profile.workloads},
        }
        self._record.update(scenario={**found, **measured})

    def _peak(self, name: str) -> float:
        """The most messages a second that the first variant carried in a few windows."""
        profile, first = self._profile, self._session.variants[0]
        work = profile.work(name)
        asked = Asked(first, work, None, profile.closed_s, profile.warm_up_s)
        outcomes = [self._session.measure(asked) for _ in range(PEAK_WINDOWS)]
        found = [one.measured.said for one in outcomes if one.measured is not None]
        rates = [said["completed"] / said["seconds"] / work.deliveries for said in found]
        if not max(rates, default=0):
            why = outcomes[-1].mishaps or [found[-1]["errors"]]
            raise BenchError(f"{first.name} cannot carry {work.title}: {why[0]}; choose less load")
        return float(f"{max(rates):.4g}")

    def _window(self, place: Place) -> Record:
        cell, profile = place.cell, self._profile
        work, seed = profile.work(cell.workload), schedule_seed(place, self._seed)
        seconds = calibration.window_s(profile, cell.rate)
        variant = variants.VARIANTS[cell.variant]
        asked = Asked(variant, work, cell.rate, seconds, profile.warm_up_s, seed)
        if cell.rate is not None:
            peak = self._record.manifest["scenario"]["peaks"][cell.workload]
            latency_s = self._handler_s + (self._session.round_trip_us or 0) / 1e6
            most = calibration.in_flight_max(work, cell.rate, peak, latency_s)
            asked = replace(asked, in_flight_max=most)
        started_at = timestamp()
        return window(place, asked, started_at, self._session.measure(asked))


def _cell(window: Record) -> Cell:
    return Cell(window["variant"], window["workload"], window["load"], window["rate_asked"])


def window(place: Place, asked: Asked, started_at: str, outcome: Outcome) -> Record:
    """The record of one window, with its validity."""
    cell, measured = place.cell, outcome.measured
    reasons = [*outcome.mishaps, *(faults(asked, measured) if measured else [])]
    return {
        "schema_version": SCHEMA_VERSION,
        "block": place.block,
        "order": place.order,
        "variant": cell.variant,
        "workload": cell.workload,
        "load": cell.load,
        "rate_asked": asked.rate,
        "seconds_asked": asked.seconds,
        "generation": outcome.generation,
        "started_at": started_at,
        "valid": not reasons,
        "reasons": reasons,
        **(_numbers(measured) if measured else unmeasured()),
    }


def faults(asked: Asked, measured: Measured) -> list[str]:
    """Why a window that was measured is not valid, see `validity`."""
    delays = decoded(measured.said, "send_delay")
    p99_ns = delays.value_at(0.99) if delays else 0
    expected = None if asked.variant.dialled == variants.PLAIN else measured.expected
    return validity.faults(asked.rate, measured.said, measured.spent, p99_ns, expected)


def _numbers(measured: Measured) -> Record:
    said, spent = measured.said, measured.spent
    return {
        "count": said["completed"],
        "sent": said["sent"],
        "seconds": said["seconds"],
        "errors": said["errors"],
        "in_flight_capped": said["in_flight_capped"],
        "cpu_us": spent.cpu_us_per(said["completed"]),
        "steal_share": spent.steal_share,
        "foreign_share": spent.foreign_share,
        "generator_busy_share": spent.generator_busy_share,
        "client_busy_share": spent.client_busy_share,
        "server_busy_share": spent.server_busy_share,
        "negotiated": said["negotiated"],
        "histograms": said["histograms"],
    }
