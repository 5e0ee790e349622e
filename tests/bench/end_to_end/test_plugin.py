"""The pytest plugin: `--benchmark` alone, together with pytest-benchmark, and without the flag.

The measurement, which takes minutes, is replaced by a synthetic run. Everything else runs as for a
user, in a separate pytest process. `.ci/run` runs the real measurement too.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from ztransport_bench import proxies

ROOT = Path(__file__).resolve().parents[3]
OURS, THEIRS = "ztransport_bench.pytest_plugin", "pytest_benchmark.plugin"
KNOWN = "known_run"
WORKS = 10
CELLS_WITHOUT_PROXY = 3 * 6 + 5 * 6 + 2 * 5  # In the cluster, direct and gRPC workloads.
CELLS = CELLS_WITHOUT_PROXY + 2 * any(
    name in ("nginx", "haproxy", "envoy") and not tool.is_repack
    for name, tool in proxies.found()[0].items()
)
TESTS = CELLS + 2
COST_TESTS = ROOT / "bench/test_costs.py"
CODEC_TESTS = ["test_encode", "test_seal", "test_open", "test_decode"]
BLOCKS = 6
INVALID, REASON = "ZTRANSPORT_TEST_INVALID", "ZTRANSPORT_TEST_REASON"
FAKE = f"""
import json
import os
import types
from tests.support.bench_runs import COSTS, write_run
from ztransport_bench.run import runner

def run(profile, directory, tell, **_):
    assert profile.name == "quick"
    costs = {{name: COSTS.get(name, COSTS["proxy-tls:nginx"]) for name in profile.variants}}
    works = profile.workloads
    write_run(directory, costs, blocks={BLOCKS}, workloads=works, samples=200, noise=0.002)
    if invalid := os.environ.get("{INVALID}"):
        file = directory / "windows.jsonl"
        windows = [json.loads(line) for line in file.read_text().splitlines()]
        for window in windows:
            if window["variant"] == invalid:
                window |= dict(valid=False, reasons=[os.environ["{REASON}"]])
        file.write_text("".join(json.dumps(window) + "\\n" for window in windows))
    return types.SimpleNamespace(path=directory)

runner.run = run
"""


def run_pytest(
    folder: Path, *arguments: str | Path, plugins: tuple[str, ...] = (OURS,)
) -> subprocess.CompletedProcess[str]:
    """Run pytest in a folder with the plugins named and no others."""
    (folder / "known_run.py").write_text(FAKE)
    (folder / "pytest.ini").write_text("[pytest]\naddopts = --strict-markers -ra\n")
    command = [sys.executable, "-m", "pytest"]
    for plugin in plugins:
        command += ["-p", plugin]
    alone = {name: one for name, one in os.environ.items() if not name.startswith("PYTEST_XDIST")}
    paths = os.pathsep.join([str(folder), str(ROOT)])
    return subprocess.run(
        [*command, "-c", folder / "pytest.ini", "--rootdir", folder, *map(str, arguments)],
        cwd=folder,
        env={**alone, "PYTHONPATH": paths, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
        timeout=300,
    )


@pytest.mark.slow
@pytest.mark.parametrize("plugins", [(OURS,), (THEIRS, OURS)])
def test_without_the_benchmark_flag_the_benchmark_tests_are_collected_and_skipped(
    plugins: tuple[str, ...], tmp_path: Path
) -> None:
    done = run_pytest(tmp_path, COST_TESTS, plugins=plugins)
    assert done.returncode == 0, done.stdout
    assert f"{CELLS_WITHOUT_PROXY + 2} skipped" in done.stdout
    assert "measures for minutes: give --benchmark or --benchmark=PROFILE" in done.stdout
    assert not (tmp_path / "results").exists()


@pytest.mark.slow
def test_without_pytest_benchmark_the_plugin_prints_the_summary_and_fills_junit_xml(
    tmp_path: Path,
) -> None:
    done = run_pytest(
        tmp_path, ROOT / "bench", "--benchmark", "--junitxml=found.xml", plugins=(KNOWN, OURS)
    )
    assert done.returncode == 0, done.stdout
    assert f"{TESTS} passed" in done.stdout
    assert "what encryption costs" in done.stdout
    assert "to the CPU time" in " ".join(done.stdout.split())
    page = re.search(r"^Page: (.*)$", done.stdout, re.MULTILINE)
    assert page is not None
    assert Path(page[1]).is_file()
    found = ElementTree.parse(tmp_path / "found.xml")
    case = found.find(".//testcase[@name='test_cost[request-128-x64-tls]']/properties")
    assert case is not None
    properties = {one.get("name"): one.get("value") for one in case}
    assert properties["variant"] == "tls"
    assert float(properties["open_cpu_ratio"] or 0) == pytest.approx(1.15, rel=0.03)


@pytest.mark.slow
def test_pytest_benchmark_can_save_and_compare_the_plugins_results(tmp_path: Path) -> None:
    both = (KNOWN, OURS, THEIRS)
    arguments = (COST_TESTS, "--benchmark=quick", "--benchmark-storage=kept")
    first = run_pytest(tmp_path, *arguments, "--benchmark-save=a", plugins=both)
    assert first.returncode == 0, first.stdout + first.stderr
    saved = json.loads(next((tmp_path / "kept").rglob("*_a.json")).read_text())
    assert "cpu_model" in saved["machine_info"]["ztransport"]
    assert Path(saved["ztransport"]["page"]).is_file()
    found = {one["name"]: one for one in saved["benchmarks"]}
    assert len(found) == TESTS - 2
    one = found["test_cost[request-128-x64-tls]"]
    assert one["group"] == "request-128-x64"
    assert one["stats"]["rounds"] == BLOCKS
    # The two are different averages of blocks whose pace varies by a tenth.
    assert 1 / one["stats"]["median"] == pytest.approx(
        one["extra_info"]["closed_throughput"], rel=0.04
    )
    assert one["extra_info"]["open_cpu_verdict"] == "resolved"
    compared = ("--benchmark-compare=0001", "--benchmark-compare-fail=median:500%")
    second = run_pytest(
        tmp_path, *arguments, *compared, "--benchmark-only", "-W", "error", plugins=both
    )
    assert second.returncode == 0, second.stdout + second.stderr
    assert "test_cost[request-128-x64-tls] (0001_a)" in second.stdout
    assert "test_cost[request-128-x64-tls] (NOW)" in second.stdout
    assert "at full load, not latency" in second.stdout


@pytest.mark.slow
def test_the_gossip_codec_is_timed_alongside_the_variants_and_their_summary(tmp_path):
    words = "--benchmark", "--benchmark-json=found.json", "-k", "cluster-echo-tls or gossip"
    done = run_pytest(tmp_path, ROOT / "bench", *words, "-Werror", plugins=(KNOWN, OURS, THEIRS))
    assert done.returncode == 0, done.stdout
    assert "what encryption costs" in done.stdout
    variant, *codec = json.loads((tmp_path / "found.json").read_text())["benchmarks"]
    assert variant["group"] == "cluster-echo"
    assert [one["name"] for one in codec] == CODEC_TESTS
    assert all(f"benchmark '{one['group']}': 4 tests" in done.stdout for one in codec)


@pytest.mark.slow
@pytest.mark.parametrize("has_pygal", [True, False])
def test_a_histogram_is_drawn_or_refused_before_measuring(tmp_path, has_pygal):
    (tmp_path / "no_pygal.py").write_text("import sys\nsys.modules['pygal'] = None\n")
    plugins = (KNOWN, OURS, THEIRS, *["no_pygal"] * (not has_pygal))
    words = "--benchmark", "--benchmark-histogram", "-k", "cluster-echo-tls", "-W", "error"
    done = run_pytest(tmp_path, ROOT / "bench", *words, plugins=plugins)
    assert done.returncode == (0 if has_pygal else pytest.ExitCode.USAGE_ERROR), done.stderr
    assert any(tmp_path.glob("*.svg")) == (tmp_path / "results").exists() == has_pygal


def run_with_invalid_variant(
    folder: Path, reason: str, monkeypatch: pytest.MonkeyPatch
) -> tuple[subprocess.CompletedProcess[str], list[Any]]:
    """Run the plugin with every measurement of the variant mtls invalid for `reason`.

    Returns the finished process and pytest-benchmark's results.
    """
    monkeypatch.setenv(INVALID, "mtls")
    monkeypatch.setenv(REASON, reason)
    arguments = (COST_TESTS, "--benchmark", "--benchmark-json=found.json", "-W", "error")
    done = run_pytest(folder, *arguments, plugins=(KNOWN, OURS, THEIRS))
    return done, json.loads((folder / "found.json").read_text())["benchmarks"]


@pytest.mark.slow
def test_only_the_tests_of_a_variant_with_failed_windows_fail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done, found = run_with_invalid_variant(tmp_path, "errors: ConnectionLost 2", monkeypatch)
    assert done.returncode == pytest.ExitCode.TESTS_FAILED
    for count in (f"{WORKS} failed", f"{TESTS - WORKS} passed"):
        assert count in done.stdout
    assert f"0 of {BLOCKS} blocks count: {{'errors': {BLOCKS}}}" in done.stdout
    assert len(found) == CELLS - WORKS


@pytest.mark.slow
def test_a_variant_measured_only_on_a_busy_machine_passes_with_a_result_marked_rough(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    done, found = run_with_invalid_variant(
        tmp_path, "load: other programs took a core", monkeypatch
    )
    assert done.returncode == 0, done.stdout
    assert f"{TESTS} passed" in done.stdout
    assert "The machine was busy, so the figures are rough" in " ".join(done.stdout.split())
    assert len(found) == CELLS
    assert all(one["extra_info"]["open_rough"] for one in found)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("--benchmark", "bench"), "there is no profile bench: choose among quick, standard"),
        (("--benchmar=quick",), "unrecognized arguments: --benchmar=quick"),
    ],
)
@pytest.mark.parametrize("plugins", [(OURS,), (OURS, THEIRS)])
def test_an_unknown_profile_or_misspelled_benchmark_flag_is_a_usage_error(
    arguments: tuple[str, ...], message: str, plugins: tuple[str, ...], tmp_path: Path
) -> None:
    done = run_pytest(tmp_path, *arguments, plugins=plugins)
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert message in done.stderr
    assert not (tmp_path / "results").exists()


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--benchmark-only", "--benchmark-skip"])
def test_the_flags_of_pytest_benchmark_keep_their_meaning(flag: str, tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text("def test_it(benchmark):\n    benchmark(lambda: 1)\n")
    done = run_pytest(tmp_path, flag, "test_it.py", plugins=(OURS, THEIRS))
    assert done.returncode == 0, done.stdout + done.stderr
    assert ("skipped" in done.stdout) == (flag == "--benchmark-skip")


@pytest.mark.slow
def test_the_plugin_adds_only_the_benchmark_option_to_pytest(tmp_path: Path) -> None:
    shown = [run_pytest(tmp_path, "--help", plugins=plugins).stdout for plugins in ((), (OURS,))]
    options = [set(re.findall(r"^\s+(--[\w-]+)", text, re.MULTILINE)) for text in shown]
    assert options[1] - options[0] == {"--benchmark"}


def test_the_projects_pytest_settings_load_the_plugin(pytestconfig: pytest.Config) -> None:
    assert pytestconfig.pluginmanager.has_plugin(OURS)


def test_pytest_benchmark_at_the_repository_root_selects_only_the_benchmark_tests():
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--benchmark"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    selected = [line for line in done.stdout.splitlines() if "::" in line]
    assert all(line.startswith("bench/test_costs.py") for line in selected[:TESTS]), done.stdout
    assert selected[TESTS:] == [f"bench/test_gossip.py::{name}" for name in CODEC_TESTS]


@pytest.mark.parametrize("path", ["test_own.py", "test_own.py::test_own", "own"])
def test_a_path_after_the_benchmark_flag_selects_tests_and_is_not_read_as_a_profile(path, tmp_path):
    (tmp_path / "own").mkdir()
    for name in ("test_own.py", "own/test_inside.py"):
        (tmp_path / name).write_text("def test_own(): pass\n")
    assert "1 passed" in run_pytest(tmp_path, "--benchmark", path).stdout


def test_the_benchmark_flag_is_a_usage_error_under_pytest_xdist(tmp_path):
    done = run_pytest(
        tmp_path, ROOT / "bench", "--benchmark", "-n2", plugins=("xdist.plugin", OURS)
    )
    assert (done.returncode, "add -n 0" in done.stderr) == (pytest.ExitCode.USAGE_ERROR, True)


def test_selecting_tests_with_k_measures_only_their_variants_and_the_baselines(tmp_path):
    arguments = (ROOT / "bench", "--benchmark", "-k", "request-128-x1-mtls")
    done = run_pytest(tmp_path, *arguments, plugins=(KNOWN, OURS))
    assert "1 passed" in done.stdout, done.stdout
    scenario = json.loads(next(tmp_path.glob("results/*/manifest.json")).read_text())["scenario"]
    assert scenario["workloads"] == ["request-128-x1"]
    assert scenario["variants"] == ["plain", "plain-twin-1", "mtls"]


@pytest.mark.slow
@pytest.mark.parametrize(("folder", "flags"), [(".", ["--benchmark"]), ("deep/er", [])])
def test_a_projects_own_benchmark_option_wins_and_an_unused_plugin_imports_nothing(
    folder, flags, tmp_path
):
    (own := tmp_path / folder).mkdir(parents=True, exist_ok=True)
    (own / "conftest.py").write_text(
        "def pytest_addoption(parser): parser.addoption('--benchmark', action='store_true')\n"
    )
    (own / "test_own.py").write_text(
        "import sys\n"
        "def test_own(pytestconfig):\n"
        f"    assert pytestconfig.getoption('benchmark') is {bool(flags)}\n"
        "    assert not {'ztransport', 'numpy'} & sys.modules.keys()\n"
    )
    assert "1 passed" in run_pytest(tmp_path, *flags).stdout


@pytest.mark.slow
def test_a_skip_says_that_the_benchmark_option_is_the_projects_own(tmp_path):
    (tmp_path / "conftest.py").write_text(
        "def pytest_addoption(parser): parser.addoption('--benchmark', action='store_true')\n"
    )
    (tmp_path / "test_own.py").write_text(
        "import pytest\n@pytest.mark.ztransport_benchmark\ndef test_own(): pass\n"
    )
    assert "this project's own option" in run_pytest(tmp_path, "--benchmark", "-rs").stdout


@pytest.mark.slow
def test_a_misspelled_setting_of_a_marker_names_its_test_without_a_traceback(tmp_path):
    (tmp_path / "test_own.py").write_text(
        "import pytest\n"
        "@pytest.mark.ztransport_benchmark(patern='cluster')\n"
        "def test_orders(ztransport_cost): pass\n"
    )
    text = run_pytest(tmp_path).stdout
    assert re.search(r"test_orders: .*did you mean pattern", text)
    assert "pytest_plugin.py" not in text


@pytest.mark.slow
def test_each_parameter_is_measured_with_the_settings_of_its_own_marker(tmp_path):
    (tmp_path / "test_own.py").write_text(
        "import pytest\n"
        "own = pytest.mark.ztransport_benchmark\n"
        "@own(size=64, variant='plain')\n"
        "@pytest.mark.parametrize('n', [1, pytest.param(2, marks=own(variant='tls'))])\n"
        "def test_own(n, ztransport_cost): pass\n"
    )
    text = run_pytest(tmp_path, "--collect-only", "-q", "--benchmark").stdout
    assert re.findall(r"test_own\[(.*)\]", text) == ["custom-plain-1", "custom-tls-2"]


@pytest.mark.slow
def test_a_skipped_benchmark_reads_none_of_its_files_and_keeps_its_id(tmp_path):
    (tmp_path / "test_own.py").write_text(
        "import pytest\n"
        "@pytest.mark.ztransport_benchmark(\n"
        "    payload='absent.json', handler='absent:f', csv='absent/out.csv', variant='tls')\n"
        "def test_orders(ztransport_cost): pass\n"
        "def test_unit(): pass\n"
    )
    selected = ("test_own.py::test_orders[custom-tls]", "test_own.py::test_unit")
    assert "1 passed, 1 skipped" in run_pytest(tmp_path, *selected).stdout


@pytest.mark.slow
def test_the_benchmark_flag_without_a_marked_test_says_that_nothing_was_measured(tmp_path):
    (tmp_path / "test_own.py").write_text("def test_unit(): pass\n")
    assert "--benchmark measured nothing" in run_pytest(tmp_path, "--benchmark").stdout


TIMED = """
import time, pytest

@pytest.mark.ztransport_benchmark(rate=500, in_flight=1, variant="plain", blocks=1, seconds=2)
def test_hangs_after_its_measurement(ztransport_cost):
    open("measured", "w").close()
    time.sleep(60)
"""


@pytest.mark.sample("-ppytest_timeout --timeout=2 --timeout-method=signal")
@pytest.mark.slow
@pytest.mark.parametrize(
    "limit",
    [
        "-ofaulthandler_timeout=2 -ofaulthandler_exit_on_timeout=true",
        "-ppytest_timeout --timeout=2 --timeout-method=signal",
        "-ppytest_timeout --timeout=2 --timeout-method=thread",
    ],
)
def test_a_timeout_spares_the_measurement_but_not_the_test_after_it(limit, tmp_path):
    if "pytest_timeout" in limit:
        pytest.importorskip("pytest_timeout")
    (tmp_path / "test_own.py").write_text(TIMED)
    done = run_pytest(tmp_path, "--benchmark", *limit.split())
    assert (tmp_path / "measured").exists(), done.stdout + done.stderr
    assert (done.returncode, "Timeout" in done.stdout + done.stderr) == (1, True)
    assert len(re.findall(r"^block 1/1, \d:\d\d left$", done.stdout, re.MULTILINE)) == 1


@pytest.mark.slow
def test_a_measurement_leaves_the_users_own_faulthandler_timer_running(tmp_path):
    (tmp_path / "test_own.py").write_text(
        "import faulthandler, time\n"
        "from ztransport_bench.pytest_terminal import without_timeouts\n"
        "def test_hangs(pytestconfig):\n"
        "    faulthandler.dump_traceback_later(0.5, file=open('dump', 'w'), exit=True)\n"
        "    with without_timeouts(pytestconfig):\n"
        "        time.sleep(60)\n"
    )
    assert run_pytest(tmp_path).returncode == 1
    assert "test_hangs" in (tmp_path / "dump").read_text()


SHEDDING = """
import logging, math, pytest, ztransport as zt

def handle(message):
    logging.error("the queue is full")
    raise zt.Overloaded("try later")

@pytest.mark.ztransport_benchmark(
    handler=handle, rate=500, p99="1s", in_flight=1, variant="tls", blocks=1, seconds=0.3
)
def test_rejections(ztransport_cost):
    assert (ztransport_cost.rejected_share, ztransport_cost.p99_us) == (1, math.inf)
"""


@pytest.mark.slow
def test_a_handler_that_accepts_nothing_gets_a_warning_that_fails_no_test(tmp_path):
    (tmp_path / "test_own.py").write_text(SHEDDING)
    done = run_pytest(tmp_path, "--benchmark", "-W", "error", "--import-mode=importlib")
    assert "1 passed, 1 warning" in done.stdout, done.stdout
    assert "the server accepted no message" in done.stdout
    assert done.stdout.count("the queue is full") == 1


@pytest.mark.slow
def test_the_brief_profile_collects_only_its_released_workloads(tmp_path):
    text = run_pytest(tmp_path, ROOT / "bench", "--benchmark=brief", "--collect-only", "-q").stdout
    cluster = {f"cluster-{name}" for name in ("echo", "json", "64k", "publish")}
    assert set(re.findall(r"test_cost\[(.*)-plain\]", text)) == {*cluster, "connect-128"}
