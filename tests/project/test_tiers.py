"""`.ci/run` runs every test function at least once, so that none can break unnoticed."""

import json
import os
import re
import subprocess
import sys

import pytest

from tests.support import tree

pytestmark = pytest.mark.slow

ONLY_AT_FULL_SCALE = {
    "test_restarts_fail_no_call_and_subscribers_miss_nothing": (
        "It needs root and nftables, and fifteen processes on nine hosts."
    ),
    "test_the_edge_accepts_keycloaks_access_tokens_but_not_its_id_tokens": (
        "Keycloak takes minutes to download, build and start."
    ),
    "test_zeebe_members_and_ours_see_every_join_update_crash_and_leave": (
        "It waits for Zeebe's default timeouts. tests/interop does the same with shorter ones."
    ),
}


def pytest_commands_of_ci():
    """Return the arguments of each pytest command that the stages of `.ci/run` lead to."""
    script = tree.text_of(".ci/run")
    targets = re.findall(r"^ *(?:stage|background) make ([a-z -]+)$", script, re.MULTILINE)
    variables = os.environ | {"MAKEFLAGS": "", "PYTEST_ARGS": ""}
    command = ["make", "--dry-run", "MAKE=true", *" ".join(targets).split()]
    recipes = subprocess.check_output(command, cwd=tree.ROOT, env=variables, text=True)
    return re.findall(r"(?:-m |bin/)pytest +(.*)", recipes + script)


def test_each_test_function_has_a_case_in_ci(tmp_path, monkeypatch):
    # pytest-benchmark would take the child for a worker, and warn.
    monkeypatch.delenv("PYTEST_XDIST_WORKER", raising=False)
    everything = ["--full-scale", "--benchmark"]
    output = tmp_path / "functions.json"
    command = [sys.executable, "-m", "tests.support.selections", output, *everything]
    subprocess.run([*command, *pytest_commands_of_ci()], cwd=tree.ROOT, check=True)
    tests, benchmarks, *selections = json.loads(output.read_text())
    left_out = {*tests, *benchmarks}.difference(*selections)
    assert {name.rpartition("::")[2] for name in left_out} == ONLY_AT_FULL_SCALE.keys()
