"""`--duration` and `--check` with real servers. tests/bench/run has the timing, in virtual time."""

import pytest

from ztransport_bench import BenchError, load, measure
from ztransport_bench.cli import commands
from ztransport_bench.job import Job
from ztransport_bench.plan.config_file import read

SETTINGS = """
duration = "30s"
variant = "tls"
rate = 300
in_flight = 2
p99 = "1us"
directory = "run"
"""


def test_an_interrupted_run_resumes_and_its_missed_budget_fails_the_check(tmp_path, capsys):
    def interrupt(line):
        if line.startswith("block 2/"):
            raise KeyboardInterrupt

    (config := tmp_path / "run.toml").write_text(SETTINGS)
    with pytest.raises(KeyboardInterrupt):
        Job(read(config), "run").run(interrupt)
    first = load(tmp_path / "run").run.windows
    assert commands.main(["report", str(tmp_path / "run"), "--json", "--check"]) == commands.INVALID
    with pytest.raises(BenchError, match=r"begun with .*--duration"):
        measure(config, duration="1min")
    runs = measure(config)
    assert runs.run.windows[: len(first)] == first
    assert len(set(runs["block"])) >= 6
    assert commands.main(["report", str(tmp_path / "run"), "--check"]) == commands.REGRESSION
    assert capsys.readouterr().out.splitlines()[-1].startswith("Check failed: TLS in the process")


def test_a_slow_import_is_refused_after_its_trial(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "slow.py").write_text("import time\ntime.sleep(2)\nhandle = lambda message: b''\n")
    with pytest.raises(BenchError, match=r"your code takes \d+ s to start: give at least"):
        measure(handler="slow:handle", duration="30s")
    assert not (tmp_path / "results").exists()
