"""The commands of "Benchmark any server" run in its examples' folder, with short durations."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import ztransport_bench
from tests.support.pages import BLOCK
from tests.support.tree import ROOT
from ztransport_bench.proxies.model import UNPACKED

PAGE = ROOT / "docs/guide/benchmark-any-server.md"
BLOCKS = BLOCK.findall(PAGE.read_text(encoding="utf-8"))
RUNS = [text.replace("\\\n", "") for kind, _, text in BLOCKS if kind == "sh"]
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], f"{UNPACKED}/bin"])
EXPECTED = {
    "get": ("uvicorn", ["plain", "tls", "mtls", "proxy-tls:auto", "proxy-mtls:auto"]),
    "post": ("uvicorn", ["tls"]),
    "echo": ("echo.py", ["tls", "proxy-tls:relay"]),
    "redis": ("redis-server", ["tls", "mtls", "proxy-tls:auto"]),
    "before": ("uvicorn", ["tls"]),
}
"""For each command of the page, its server and the variants that the test measures."""
CASES = [pytest.param(name, line, id=name) for name, line in zip(EXPECTED, RUNS, strict=True)]


@pytest.fixture(autouse=True)
def example(tmp_path, monkeypatch):
    copy = shutil.copytree(ROOT / "examples/benchmark", tmp_path / "example")
    monkeypatch.chdir(copy / "any_server")
    monkeypatch.setenv("PATH", PATH)


def test_the_guide_shows_the_examples_files():
    files = {path.name: path.read_text() for path in Path().iterdir() if path.is_file()}
    assert files == {name: text for _, name, text in BLOCKS if name}


@pytest.mark.sample("post")
@pytest.mark.parametrize(("name", "line"), CASES)
def test_a_command_of_the_guide_measures_its_server(name, line):
    program, variants = EXPECTED[name]
    if name == "redis" and not shutil.which(program):
        pytest.skip("`make test-bench` unpacks redis-server")
    words = shlex.split(re.sub(r"--duration \S+", "", line))
    short = ["--blocks=1", "--seconds=0.2", "--in-flight=4", f"--variant={','.join(variants)}"]
    done = subprocess.run(
        [*words, *short, "--directory=r"], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    assert program in done.stdout
    assert "warning" not in done.stderr
    assert "standard error" not in done.stderr
    runs = ztransport_bench.load("r")
    rows = ztransport_bench.results(runs)
    assert len({row["variant"] for row in rows}) == len(variants)
    assert not any(row["failed"] or row["rejected"] for row in rows)
    assert all(row["server_process_us_per_message"] > 0 for row in rows)
    captured = {key.removesuffix("-before") for key in runs.run.manifest["tls"]["hops"]}
    assert captured == {row["variant"] for row in rows} - {"plain"}
