"""The stress tests' pytest plugin gives them their scale, and fails a missed bound."""

import importlib
import json
import os
import subprocess
import sys

import pytest

from tests.support.stress import FOLDER
from tests.support.tree import ROOT

pytestmark = pytest.mark.slow

EXAMPLE = """
import pytest

from tests.support.checks import markdown

def test_timing(checks, scale): checks.at_most("delay", scale(2, 1), 1, "s")
def test_count(checks, scale): checks.exactly("lost", scale(1, 0), 0)

@pytest.mark.stress
@pytest.mark.part("met")
def test_met(checks):
    checks.at_most("delay", 1, 1, "s")
    for loop in ("trio", "uvloop"):
        checks.table("delays", markdown(["Loop", "s"], [loop, 1]), "One run.")

@pytest.mark.stress
@pytest.mark.part("missed")
def test_missed(checks): checks.at_most("delay", 2, 1, "s"), checks.note("the end")
"""


@pytest.fixture
def run(tmp_path):
    """A function that runs pytest on `EXAMPLE`, and returns its exit status and test results."""
    (tmp_path / "test_example.py").write_text(EXAMPLE)
    record = tmp_path / "record.json"

    def run(*flags):
        command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", "-p", "tests.conftest"]
        command += ["--disable-plugin-autoload", f"--confcutdir={tmp_path}"]
        command += [f"--rootdir={tmp_path}", tmp_path, f"--record={record}", *flags]
        status = subprocess.run(command, cwd=ROOT, check=False, timeout=60).returncode
        tests = json.loads(record.read_text())["tests"] if record.exists() else []
        return status, {test["test"].rpartition("::")[2]: test for test in tests}

    return run


def test_the_small_scale_enforces_counts_but_no_timing_and_leaves_out_the_marked_cases(run):
    _, tests = run()
    outcomes = {name: test["outcome"] for name, test in tests.items()}
    assert outcomes == {"test_timing": "passed", "test_count": "failed"}


def test_a_stress_test_that_exceeds_a_limit_fails_only_after_its_other_measurements(run):
    status, tests = run("--full-scale")
    assert status == pytest.ExitCode.TESTS_FAILED
    assert [test["outcome"] for test in tests.values()] == ["passed", "passed", "passed", "failed"]
    assert [finding["met"] for finding in tests["test_missed"]["findings"]] == [False, True]


def test_the_only_option_selects_stress_tests_by_short_name_and_rejects_an_unknown_name(run):
    assert run("--full-scale", "--only=typo") == (pytest.ExitCode.USAGE_ERROR, {})
    status, tests = run("--full-scale", "--only=met")
    assert (status, list(tests)) == (0, ["test_met"])


def test_the_record_joins_the_rows_of_tables_that_name_the_same_mark(run, tmp_path):
    run("--full-scale", "--only=met")
    table = "| Loop | s |\n|---|---:|\n| trio | 1 |\n| uvloop | 1 |\n\nOne run."
    assert json.loads((tmp_path / "record.json").read_text())["tables"] == {"delays": table}


def test_the_stress_command_lifts_the_time_limit_of_ordinary_tests(tmp_path):
    (tmp_path / "report_limit.py").write_text(
        "def pytest_configure(config): print('limit', config.getini('faulthandler_timeout'))"
    )
    command = [sys.executable, "-m", "tests.stress", "steady_load", "--collect-only"]
    command += ["-preport_limit", f"--record={tmp_path}/record.json"]
    variables = {**os.environ, "PYTHONPATH": str(tmp_path)}
    ran = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, check=True)
    assert b"limit 0.0\n" in ran.stdout


@pytest.mark.parametrize("folder", sorted(path.name for path in FOLDER.glob("[a-z]*")))
def test_every_module_of_a_stress_test_can_be_imported(folder):
    """The small scale does not start every program."""
    for path in (FOLDER / folder).glob("*.py"):
        assert importlib.import_module(f"tests.stress.{folder}.{path.stem}").__doc__
