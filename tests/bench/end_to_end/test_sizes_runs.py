"""`--sizes` with real servers: files, a handler, a cluster, gRPC, pytest and resuming."""

import subprocess
import sys
from pathlib import Path

import pytest

from ztransport_bench import BenchError, answer, cli, measure, results
from ztransport_bench.run import runner

SHORT = {"variant": "tls", "in_flight": 2, "connections": 2, "blocks": 1, "seconds": 0.2}
FLAGS = [f"--{name.replace('_', '-')}={value}" for name, value in SHORT.items()]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def sent_bytes(runs):
    """Return each workload's bytes for a request and its reply."""
    return {
        one["workload"]: one["bytes"] // one["count"]
        for one in runs.run.windows
        if one["variant"] == "tls"
    }


@pytest.mark.sample("grpc")
@pytest.mark.parametrize("pattern", ["cluster", "grpc"])
def test_every_size_is_sent_to_the_same_servers(pattern):
    runs = measure(pattern=pattern, sizes=[4_096, 128], **SHORT)
    assert sent_bytes(runs) == {"custom-128": 256, "custom-4096": 8_192}
    assert {*runs["generation"]} == {0}
    assert "128 B to 4 KiB" in str(answer(runs)).splitlines()[1]
    assert (runs.run.path / "page.html").read_text().count("<svg") == 3


def test_a_run_resumes_only_with_the_same_files(monkeypatch):
    Path("shop.py").write_text(
        "import json\ndef handle(m): return b'%d' % len(json.loads(m.payload))"
    )
    Path("small.json").write_text("[1]")
    Path("large.json").write_text(str([1] * 5))
    given = {
        "handler": "shop:handle",
        "sizes": "small.json,large.json",
        "directory": "run",
        **SHORT,
    }
    usual = runner._Run._measure_place

    def interrupted(run, place):
        usual(run, place)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(runner._Run, "_measure_place", interrupted)
        with pytest.raises(KeyboardInterrupt):
            measure(**given)
    first = Path("run/windows.jsonl").read_text()
    Path("small.json").write_text("[2]")
    with pytest.raises(BenchError, match="begun with another workload"):
        measure(**given)
    Path("small.json").write_text("[1]")
    runs = measure(**given)
    assert Path("run/windows.jsonl").read_text().startswith(first)
    assert sent_bytes(runs) == {"custom-3": 4, "custom-15": 16}
    sustained = [one["workload"] for one in runs.run.windows if one.get("unbroken")]
    assert sustained == ["custom-3", "custom-15"]
    assert "small.json (3 B) to large.json (15 B)" in str(answer(runs)).splitlines()[1]
    assert {row["payload_bytes"] for row in results(runs)} == {3, 15}


@pytest.mark.sample("zt.Rejected")
@pytest.mark.parametrize("error", ["ValueError", "zt.Rejected"])
def test_a_handler_that_fails_only_at_the_smallest_size_fails_the_check(error, capsys):
    Path("shop.py").write_text(
        "import ztransport as zt\n"
        "def handle(message):\n"
        f"    if len(message.payload) < 200: raise {error}('short')\n"
        "    return b''\n"
    )
    assert cli.main(["run", "--handler=shop:handle", "--sizes=128,1k", "--check", *FLAGS]) == 1
    assert "Check failed" in "".join(capsys.readouterr())


def test_the_marker_gives_each_size_its_own_test():
    Path("test_it.py").write_text(
        "import pytest\n"
        f"@pytest.mark.ztransport_benchmark(sizes=range(100, 301, 200), **{SHORT})\n"
        "def test_cost(ztransport_cost): assert ztransport_cost.throughput > 0\n"
    )
    command = [sys.executable, "-m", "pytest", "-pztransport_bench.pytest_plugin", "--benchmark"]
    done = subprocess.run([*command, "-v"], capture_output=True, text=True, check=False)
    assert "2 passed" in done.stdout, done.stdout
    assert "test_cost[custom-300-tls]" in done.stdout
