"""A reader that leaves early, as `head` does, changes no command's verdict."""

import os
import subprocess

import pytest

from tests.support.bench_runs import swept
from tests.support.commands import EXECUTABLE

pytestmark = pytest.mark.slow


def exit_code(*words):
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        return subprocess.run(
            [EXECUTABLE, *words], stdout=pipe, stderr=pipe, check=False
        ).returncode


@pytest.mark.parametrize(("caller", "code"), [("ada", 0), ("eve", 1), ("", 2)])
def test_access_check_keeps_its_exit_code(tmp_path, caller, code):
    (rules := tmp_path / "rules.toml").write_text('[[allow]]\ncallers = "ada"\ncalls = "*"\n')
    assert exit_code("access", "check", rules, caller, "Topology") == code


@pytest.mark.parametrize(("gate", "code"), [([], 0), (["--threshold=10"], 3)])
def test_bench_compare_keeps_its_exit_code(tmp_path, gate, code):
    run = swept(tmp_path / "run", blocks=2)
    assert exit_code("bench", "compare", run, run, *gate) == code
