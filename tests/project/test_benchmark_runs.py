"""The benchmark measures. Its own tests, in tests/bench, are left to `make test-all`."""

import subprocess
import sys

import ztransport_bench

TOO_FEW_WINDOWS = 3


def test_a_short_benchmark_run_measures_plaintext_and_tls(tmp_path):
    command = [sys.executable, "-m", "ztransport", "bench", "run", f"--directory={tmp_path}/run"]
    command += ["--size=128", "--rate=200", "--variant=plain", "--variant=tls"]
    done = subprocess.run([*command, "--blocks=1", "--seconds=0.1"], capture_output=True, text=True)
    assert done.returncode in (0, TOO_FEW_WINDOWS), done.stderr
    runs = ztransport_bench.load(tmp_path / "run")
    for variant in ("plain", "tls"):
        assert sum(runs.where(variant=variant, load="closed")["count"]) > 0
