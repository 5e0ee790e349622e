"""Small end-to-end runs: measuring, interrupting, resuming, errors and the time budget.

Whether a window is valid depends on the machine's other load, so these tests do not assert it.
"""

from __future__ import annotations

import dataclasses
import errno
import io
import itertools
import json
import os
import resource
import socket
import types
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from tests.support.bench_runs import MemoryRecord, manifest, window, window_at
from tests.support.commands import ztransport
from ztransport_bench import record
from ztransport_bench.host import processes, tls_settings
from ztransport_bench.host.processes import BenchError
from ztransport_bench.host.progress import Progress
from ztransport_bench.plan import options, variants, workloads
from ztransport_bench.plan.workloads import Profile
from ztransport_bench.record import Record, RunDirectory, validity
from ztransport_bench.record.window import Window
from ztransport_bench.run import blocks, calibration, runner
from ztransport_bench.run import manifest as manifests
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.testbed import session
from ztransport_bench.testbed.hosts import Hosts

VARIANTS = ("plain", "tls", "proxy-tls:relay")
TINY = Profile(
    name="tiny",
    variants=VARIANTS,
    workloads=("request-128-x64", "gateway-128-x64"),
    blocks=2,
    open_s=calibration.SHORT_WINDOW_S,
    closed_s=calibration.SHORT_WINDOW_S,
    warm_up_s=0.01,
)
SEED = 7


def run(profile: Profile, directory: Path, tell: runner.Told = lambda _: None) -> RunDirectory:
    return runner.run(profile, directory, tell, seed=SEED, command="ztransport bench run")


def cells_of(windows: list[Record]) -> list[tuple[int, int, blocks.Cell]]:
    return [
        (
            one["block"],
            one["order"],
            blocks.Cell(one["variant"], one["workload"], one["load"], one["rate_asked"]),
        )
        for one in windows
    ]


def planned(seed: int | None) -> Record:
    return manifests.planned(TINY, Hosts.local(), seed, "ztransport bench run")


class Stopped(Exception):
    """Raised from the progress callback to interrupt a run."""


@pytest.mark.slow
def test_an_interrupted_run_resumes_and_ends_with_every_planned_window(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "REPEATS_MAX", 0)
    place = tmp_path / "tiny-1"
    progress_lines: list[str] = []

    def tell(line: str) -> None:
        progress_lines.append(line)
        if len([one for one in progress_lines if one.startswith("block")]) == 8:
            raise Stopped

    with pytest.raises(Stopped):
        run(TINY, place, tell)
    partial = record.open_run(place)
    assert (partial.cut, partial.manifest["complete"], len(partial.windows)) == (None, False, 7)
    assert "7 windows are kept" in manifests.interrupted(place)
    assert manifests.directory_for(planned(None), tmp_path) == place
    assert manifests.directory_for(planned(SEED + 1), tmp_path) != place
    assert_whole(run(TINY, manifests.directory_for(planned(SEED), tmp_path)), partial)
    assert manifests.directory_for(planned(SEED), tmp_path) != place
    with pytest.raises(BenchError, match="this run is complete: .*or name another directory"):
        run(TINY, place)


def assert_whole(done: RunDirectory, partial: record.Run) -> None:
    """Assert that the resumed run kept the earlier windows and measured each other one once."""
    scenario = done.manifest["scenario"]
    found = {name: Calibration(**one) for name, one in scenario["calibration"].items()}
    schedule = Schedule(TINY, found, scenario["sweeps"], SEED)
    places = [(one.block, one.order, one.cell) for one in schedule.places()]
    assert cells_of(done.windows) == places
    assert done.windows[:7] == partial.windows
    assert done.manifest["complete"]
    assert done.manifest["scenario"]["rates"] == partial.manifest["scenario"]["rates"]
    assert done.manifest["measuring_seconds"] > partial.manifest["measuring_seconds"]
    generations = {one["generation"]: one["block"] for one in done.windows[7:]}
    assert generations == {1: 0, 2: 1}
    assert all(one["cpu_us"]["gateway"] is not None for one in of(done, "gateway-128-x64"))
    assert all(one["cpu_us"]["gateway"] is None for one in of(done, "request-128-x64"))
    for one in done.windows:
        assert one["count"] > 0, one["reasons"]
        assert one["errors"].keys() <= validity.OVERLOAD_ERRORS
        assert (one["negotiated"] is None) == (one["variant"] in ("plain", "reference"))
        assert (one["rate_asked"] is None) == (one["load"] == blocks.CLOSED)
        proxied = one["variant"] == "proxy-tls:relay"
        assert (one["cpu_us"]["server_proxy"] is not None) == proxied


def of(done: RunDirectory, workload: str) -> list[Record]:
    own = (one for one in done.windows if one["variant"] != "reference")
    return [one for one in own if one["workload"] == workload]


def test_two_runs_do_not_write_to_one_directory(tmp_path: Path) -> None:
    place = tmp_path / "tiny-1"
    RunDirectory.create(place, manifest())
    with manifests.alone(place):
        with pytest.raises(BenchError, match="tiny-1: another run writes to it; name another one"):
            run(TINY, place)
        assert not manifests.can_resume(place, planned(None))


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ({"complete": True}, "this run is complete"),
        (
            {"scenario": {"variants": ["tls", "mtls"]}},
            "begun with other variants (--variant, --without), tls, mtls and not plain: resume",
        ),
        (
            {"scenario": {"blocks_asked": 3}},
            "other blocks (--blocks), 3 and not 2: resume it with `ztransport bench run",
        ),
        ({"scenario": {"seconds": 0.5}}, "other seconds of a cell (--seconds), 0.5 and not 1.0:"),
        (
            {"scenario": {"placement": {"broker": 0}}},
            "other cores (see taskset), {'broker': 0} and",
        ),
        ({"scenario": {"warm_up_s": 9}}, "other warm_up_s, 9 and not 0.1:"),
        ({"seed": 8}, "begun with seed 8, not 7 (--seed): resume it with `ztransport bench run"),
        ({"programs": {"nginx": {}}}, "other versions of the proxies: install those again"),
        ({"environment": {"commit": "x"}}, "another commit: restore that"),
        ({"scenario": {"peaks": {"a": 1.0}, "rates": {"a": 0.3}}}, None),
    ],
)
def test_a_run_resumes_only_with_the_same_plan_proxies_and_code(
    change: Record, reason: str | None
) -> None:
    whole: Record = {
        "complete": False,
        "seed": 7,
        "command": "ztransport bench run --blocks 3",
        "scenario": {
            "variants": ["plain"],
            "blocks_asked": 2,
            "seconds": 1.0,
            "warm_up_s": 0.1,
            "placement": {"broker": 1},
            "peaks": {},
            "rates": {},
        },
        "programs": {},
        "environment": {"commit": "a", "kernel": "b"},
    }
    old = {
        key: {**value, **change.get(key, {})} if isinstance(value, dict) else change.get(key, value)
        for key, value in whole.items()
    }
    found = manifests.differs(old, whole)
    assert found is None if reason is None else found is not None and reason in found


@pytest.mark.parametrize("is_terminal", [True, False])
def test_progress_is_updated_in_place_on_a_terminal_and_otherwise_printed_in_lines(
    is_terminal: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "xterm")

    class Stream(io.StringIO):
        def isatty(self) -> bool:
            return is_terminal

    stream = Stream()
    lines = ["calibrating", "block 1/2, 0:09 left: plain", "block 1/2, 0:08 left: tls"]
    with Progress(stream) as progress:
        for line in lines:
            progress(line)
    if is_terminal:
        assert "\r\x1b[2K".join(lines) in stream.getvalue()
    else:
        assert stream.getvalue() == "calibrating\nblock 1/2, 0:09 left\n"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--variant", "nothing"], "there is no variant nothing: choose among plain,"),
        (["--workload", "nothing"], "there is no workload nothing: choose among request-"),
        (["--profile", "nothing"], "there is no profile nothing: choose among quick, standard"),
        (["--without", "nothing"], "there is no nothing to leave out: see bench list"),
        (["--seconds", "nan"], "--seconds must be a number of seconds, not nan"),
        (["--blocks", "1001"], "--blocks 1001: give a number from 1 to 1,000"),
        (["--seed", "-1"], "--seed -1: give a number from 0 to"),
        (["--blocks", "few"], "--blocks few: give a number"),
        (["--block", "3"], "No such option: --block"),
    ],
)
@pytest.mark.slow
def test_an_invalid_flag_exits_with_2_and_one_line(arguments: list[str], message: str) -> None:
    done = ztransport("bench", "run", *arguments)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith(f"ztransport: {message}")
    assert len(done.stderr.splitlines()) == 1


@pytest.mark.slow
def test_a_port_in_use_exits_with_2_and_one_line(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        arguments = ["--variant", "plain", "--port", port, "--directory", str(tmp_path / "new")]
        done = ztransport("bench", "run", *arguments)
    assert done.returncode == 2
    errors = [line for line in done.stderr.splitlines() if line.startswith("ztransport: ")]
    cause = f"port {port}: Address already in use; choose others with --port"
    # Either server may be the first to ask for a port.
    starts = (f"(at a start of the variant {name})" for name in ("plain", "reference"))
    assert errors in ([f"ztransport: {cause} {start}"] for start in starts)


@pytest.mark.slow
def test_a_server_without_its_certificate_fails_with_a_one_line_error() -> None:
    chosen = variants.chosen(["tls"])
    with session.Session(chosen, {"broker"}) as opened:
        Path(opened.hosts.broker.files.chain_path).unlink()
        message = r"^broker ended: [^\n]*chain[^\n]*$"
        with pytest.raises(BenchError, match=message):
            opened.restart(0)


@pytest.mark.slow
def test_an_interrupt_before_the_run_is_recorded_leaves_no_directory_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    place = tmp_path / "new"
    for stopped in ("ztransport_bench.host.environment.collect", "pathlib.Path.replace"):
        with monkeypatch.context() as patched:
            patched.setattr(stopped, interrupt)
            with pytest.raises(KeyboardInterrupt):
                run(TINY, place)
        assert not place.exists()
    assert manifests.interrupted(place) == (
        "interrupted before anything was measured: run the same command again"
    )


@pytest.mark.parametrize("complete", [True, False])
def test_the_interrupt_message_reports_how_many_measurements_are_kept_and_the_next_step(
    complete: bool, tmp_path: Path
) -> None:
    directory = RunDirectory.create(tmp_path / "run", manifest())
    for block in range(2):
        directory.append(window("plain", block))
    directory.update(complete=complete)
    message = manifests.interrupted(tmp_path / "run")
    shown = f"see them with ztransport bench report {tmp_path / 'run'}"
    assert message == (
        f"interrupted: all 2 windows are kept; {shown}"
        if complete
        else f"interrupted: 2 windows are kept; run the same command again to resume, or {shown}"
    )
    (tmp_path / "run" / record.MANIFEST).write_text("{")
    assert "it was cut off or changed; restore it" in manifests.interrupted(tmp_path / "run")


def test_a_full_scratch_disk_is_reported_with_the_files_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(tmp_path / "bench.key.pem"))

    monkeypatch.setattr(tls_settings, "write", full)
    message = r"^\S+bench.key.pem: No space left on device; free space [^\n]* with TMPDIR$"
    with pytest.raises(BenchError, match=message), session.Session([], {"broker"}):
        pass


def test_a_missing_temporary_directory_is_reported_with_the_remedy(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def none(**_: object) -> None:
        raise FileNotFoundError(errno.ENOENT, "No usable temporary directory found in ['/tmp']")

    monkeypatch.setattr("tempfile.TemporaryDirectory", none)
    message = r"^no folder for [^\n]*: No usable temporary [^\n]* with TMPDIR$"
    with pytest.raises(BenchError, match=message), processes.scratch_folder("bench"):
        pass


@pytest.mark.slow
def test_a_full_disk_ends_the_run_with_one_line_and_keeps_earlier_windows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "REPEATS_MAX", 0)
    small = options.changed(
        workloads.profile("quick"), only=["plain"], works=["request-128-x1"], seconds=0.05
    )
    small = dataclasses.replace(small, sweep=(1.0,))

    unlimited = resource.getrlimit(resource.RLIMIT_FSIZE)
    written: list[str] = []

    def fill(line: str) -> None:
        if line.startswith("block 2") and not written:
            written.extend((tmp_path / record.WINDOWS).read_text().splitlines())
            full = (tmp_path / record.WINDOWS).stat().st_size + 1
            resource.setrlimit(resource.RLIMIT_FSIZE, (full, unlimited[1]))

    try:
        with pytest.raises(BenchError, match=r"^[^\n]*File too large; [^\n]*$") as raised:
            run(small, tmp_path, fill)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, unlimited)
    kept = record.open_run(tmp_path)
    assert len(written) >= 2  # On a busy machine, the first block may have no open-loop window.
    assert f"; {len(written)} windows are kept" in str(raised.value)
    assert ([one["block"] for one in kept.windows], kept.cut) == ([0] * len(written), None)
    assert not kept.manifest["complete"]


@pytest.mark.slow
def test_bench_list_and_bench_env_print_their_contents() -> None:
    assert "proxy-mesh:envoy" in ztransport("bench", "list").stdout
    env = json.loads(ztransport("bench", "env").stdout)
    assert {"machine", "packages", "placement", "programs", "load_average"} <= set(env)


class VirtualRun(runner._Run):
    """A benchmark run in virtual time.

    Each measurement window lasts `window_s`. `reasons` gives, for each window in order, why it is
    invalid.
    """

    latency_s = 0.0

    def __init__(self, profile: Profile, window_s: float, reasons: Iterable[list[str]]) -> None:
        record = MemoryRecord({"seed": SEED})
        session = MagicMock()
        super().__init__(session, record, profile, lambda _: None)  # type: ignore[arg-type]
        self.now, self.window_s, self.reasons = 0.0, window_s, iter(reasons)

    def _restart(self, _generation: int, _workload: str) -> None:
        self.now += self._profile.start_s * len(self._profile.variants)

    def _prepare(self) -> Schedule:
        return schedule_of(self._profile, self.latency_s)

    def _measure_window(self, place: blocks.Place) -> Window:
        self.now += self.window_s
        why = next(self.reasons, [])
        return window_at(place, valid=not why, reasons=why)

    def windows(self, monkeypatch: pytest.MonkeyPatch) -> list[int]:
        """Execute the run, and return the number of windows measured in each block."""
        clock = types.SimpleNamespace(monotonic=lambda: self.now)
        monkeypatch.setattr(runner, "time", clock)
        self.measure()
        return [*Counter(one["block"] for one in self._record.windows).values()]


def schedule_of(profile: Profile, latency_s: float = 0.0) -> Schedule:
    found = dict.fromkeys(profile.workloads, Calibration(latency_s, {}, False, 0.0))
    return Schedule(profile, found, {name: [1e3] for name in profile.workloads}, SEED)


CELLS = len(list(schedule_of(TINY).places())) // TINY.blocks
WINDOW_S = schedule_of(TINY).expected_s(blocks.Cell("plain", TINY.workloads[0], "closed"))
DISTURBED, FAILED = ["steal: much"], ["errors: ConnectionLost 1"]


@pytest.mark.parametrize(
    ("spare_s", "reasons", "repeats"),
    [
        (0.0, [DISTURBED], 0),
        (9.0, [DISTURBED, ["load: much"]], 2),
        (9.0, [DISTURBED, *[[]] * (CELLS - 1), *[DISTURBED] * 3], runner.REPEATS_MAX),
        (9.0, [FAILED], 0),
    ],
)
def test_a_window_disturbed_by_other_load_is_repeated_if_time_allows_but_a_failed_one_is_not(
    monkeypatch: pytest.MonkeyPatch, spare_s: float, reasons: list[list[str]], repeats: int
) -> None:
    profile = dataclasses.replace(TINY, spare_s=spare_s)
    virtual_run = VirtualRun(profile, WINDOW_S, reasons)
    assert virtual_run.windows(monkeypatch) == [CELLS + repeats, CELLS]


def test_repeated_measurements_use_at_most_half_of_a_runs_spare_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    profile = dataclasses.replace(TINY, spare_s=8.5 * WINDOW_S)
    virtual_run = VirtualRun(profile, WINDOW_S, itertools.repeat(DISTURBED))
    assert sum(virtual_run.windows(monkeypatch)) == 2 * CELLS + 4


def test_a_window_disturbed_by_other_load_is_not_repeated_if_the_run_has_many_like_it(
    monkeypatch,
) -> None:
    profile = dataclasses.replace(TINY, closed_s=0.2, blocks=1)
    planned = len(list(schedule_of(profile).places()))
    assert VirtualRun(profile, 0.05, [DISTURBED]).windows(monkeypatch) == [planned]


def test_a_run_with_long_windows_still_measures_each_variant_six_times(monkeypatch) -> None:
    virtual_run = VirtualRun(dataclasses.replace(TINY, blocks=12, spare_s=0), 3.0, [])
    virtual_run.latency_s = 0.5
    assert virtual_run.windows(monkeypatch)[:6] == [CELLS] * 6


def test_the_time_left_follows_the_pace_of_the_run(monkeypatch) -> None:
    slow = VirtualRun(dataclasses.replace(TINY, blocks=200, spare_s=1e4), 10 * WINDOW_S, [])
    shown = []
    slow._progress = lambda line: shown.append((slow.now, line))
    slow.windows(monkeypatch)
    halfway, line = shown[len(shown) // 2]
    minutes, seconds = map(int, line.split()[2].split(":"))
    assert 60 * minutes + seconds == pytest.approx(slow.now - halfway, rel=0.15)


AN_HOUR_S = 3600.0


def test_a_run_stops_at_its_time_limit_and_keeps_what_it_has_measured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert TINY.blocks == 2
    slow = VirtualRun(TINY, (TINY.seconds_max - 2 * 3 * workloads.START_S) / (CELLS + 3.5), [])
    assert slow.windows(monkeypatch) == [CELLS, 4]


@pytest.mark.parametrize("given", [{"blocks": 7}, {"works": TINY.workloads}])
def test_a_users_run_measures_every_block_however_long_it_takes(monkeypatch, given):
    profile = options.changed(TINY, **given)
    assert VirtualRun(profile, AN_HOUR_S, []).windows(monkeypatch) == [CELLS] * profile.blocks


def test_a_run_measures_every_variant_at_least_once_however_long_it_takes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert VirtualRun(TINY, AN_HOUR_S, []).windows(monkeypatch) == [CELLS]
