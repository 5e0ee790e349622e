"""The commands of the benchmark's guide run in `examples/benchmark`, with short durations."""

import re
import runpy
import shlex
import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

import ztransport_bench
from tests.support.pages import BLOCK
from tests.support.tree import ROOT
from ztransport_bench.plan.config_file import read
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.testbed.hosts import Hosts

BLOCKS = BLOCK.findall((ROOT / "docs/guide/benchmark.md").read_text(encoding="utf-8"))
FILES = {name: text for _, name, text in BLOCKS if name}
SHELL = "".join(text for kind, _, text in BLOCKS if kind == "sh").replace("\\\n", "")
# The command for two machines begins with a path. test_dask.py covers its options.
RUNS = [line for line in SHELL.splitlines() if line.startswith("ztransport bench run")]
SHORT = {"blocks": 1, "seconds": 0.2, "variant": "tls"}


@pytest.fixture(autouse=True)
def example(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(ROOT / "examples/benchmark", tmp_path / "example"))


def run(line, *more):
    program, *words = shlex.split(line)
    command = [Path(sys.executable).with_name(program), *words, *more]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_the_guide_shows_the_examples_files():
    files = {path.name: path.read_text() for path in Path().iterdir() if path.is_file()}
    assert files.pop("work_queue.py") == (ROOT / "examples/work_queue.py").read_text()
    assert files == {name: text for name, text in FILES.items() if name != "measure.py"}


@pytest.mark.sample("0")
@pytest.mark.parametrize("line", RUNS, ids=range(len(RUNS)))
def test_a_command_of_the_guide_ends_with_its_page(line):
    # `SHORT` replaces the duration, and a busy machine must not decide a check.
    line = re.sub(r"--duration \S+|--check", "", line)
    done = run(line, *(f"--{name}={value}" for name, value in SHORT.items()))
    assert (done.returncode, "\nPage: " in done.stdout) == (0, True), done.stderr
    assert "standard error" not in done.stderr


def test_the_guides_broker_stores_the_orders_of_a_second_run_too():
    for _ in range(2):
        Hosts.local().checked(profile_of(read(Path("orders.toml"))))
    with closing(sqlite3.connect("orders-check.db")) as db:
        assert db.execute("select count(*) from orders").fetchone() == (4,)


def test_the_guides_program_prints_the_answer(monkeypatch, capsys):
    Path("measure.py").write_text(FILES["measure.py"])
    monkeypatch.syspath_prepend(Path.cwd())
    monkeypatch.setattr(ztransport_bench, "measure", partial(ztransport_bench.measure, **SHORT))
    runpy.run_path("measure.py")
    assert "my_module:handle under trio" in capsys.readouterr().out


def test_the_guides_gate_passes():
    assert "pytest --benchmark test_orders.py\n" in SHELL
    Path("short.toml").write_text("blocks = 1\nseconds = 1\nin_flight = 4\n")
    # A busy machine must not decide this test.
    Path("test_orders.py").write_text(FILES["test_orders.py"].replace("20_000", "5_000_000"))
    done = run("pytest -pztransport_bench.pytest_plugin --benchmark=short.toml test_orders.py")
    assert "1 passed" in done.stdout, done.stdout
