"""A pull request is gated with `--before`, from a script and from pytest. Its change adds 2 ms of CPU time."""

import json
import subprocess
import sys
from pathlib import Path


def command(words, *codes):
    done = subprocess.run(words.split(), capture_output=True, text=True, timeout=200)
    assert done.returncode in (codes or [0]), (words, done.returncode, done.stdout + done.stderr)
    return done.stdout


Path("shop.py").write_text(
    """
import time
from pathlib import Path

SECONDS = float(Path("work.txt").read_text())  # Each side runs in its own checkout.

def handle(message):
    end = time.thread_time() + SECONDS
    while time.thread_time() < end:
        pass

def cached(message):
    return b""
"""
)
Path("work.txt").write_text("0")
command("git init")
command("git add shop.py work.txt")
command(
    "git -c user.name=Ada -c user.email=ada@shop.example -c commit.gpgsign=false commit -m first"
)
Path("work.txt").write_text("0.002")

short = "--rate 50 --connections 1 --in-flight 2 --blocks 6 --seconds 0.4"
command(f"ztransport bench run --handler shop:handle --before HEAD --directory r {short}", 0, 3)
assert command("git status --porcelain --untracked-files=no") == " M work.txt\n"
command("ztransport bench compare r/before r --metric cpu --threshold 3", 1)
change = json.loads(command("ztransport bench report r --json", 0, 3))["change"]
assert (
    change["verdict"] == "dearer"
    and change["cpu_percent"] > 100
    and change["throughput_percent"] < 0
), change

Path("test_shop.py").write_text(
    """
import pytest
import shop

@pytest.mark.ztransport_benchmark(
    handler=shop.cached, before="shop:handle", rate=50, connections=1, in_flight=2, blocks=2, seconds=0.4
)
def test_the_cache_pays(ztransport_cost):
    figures = ztransport_cost.figures
    assert ztransport_cost.cell.variant == "tls"
    assert figures["change_verdict"] in ("cheaper", "inconclusive")  # Two blocks are few.
    assert figures["change_cpu_percent"] < -50
    for name in "cpu", "p50", "throughput":
        low, high = figures[f"change_{name}_percent_interval"]
        assert low <= figures[f"change_{name}_percent"] <= high
    assert {"change_p99_percent", "change_p99_percent_interval"} <= figures.keys()
"""
)
command(f"{Path(sys.executable).name} -m pytest --benchmark --junit-xml=report.xml test_shop.py")
report = Path("report.xml").read_text()
assert 'tests="1"' in report and 'skipped="0"' in report
