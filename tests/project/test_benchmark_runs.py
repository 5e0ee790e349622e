"""The benchmark works from the command to the page. `make test-bench` tests its other runs."""

import subprocess
import sys

import ztransport_bench

TOO_FEW_WINDOWS = 3
VARIANTS = {
    "plain": "plaintext",
    "tls": "TLS in the process",
    "proxy-tls:relay": "TLS at the built-in relay",
}


def test_a_short_benchmark_run_measures_and_reports_plaintext_tls_and_a_proxy(tmp_path):
    command = [sys.executable, "-m", "ztransport", "bench", "run", f"--directory={tmp_path}/run"]
    command += ["--size=128", "--rate=200", "--in-flight=4", f"--variant={','.join(VARIANTS)}"]
    done = subprocess.run([*command, "--blocks=1", "--seconds=0.2"], capture_output=True, text=True)
    assert done.returncode in (0, TOO_FEW_WINDOWS), done.stderr
    runs = ztransport_bench.load(tmp_path / "run")
    page = (tmp_path / "run/page.html").read_text(encoding="utf-8")
    assert "<svg" in page
    assert runs.run.manifest["tls"]["hops"].keys() == {"tls", "proxy-tls:relay"}
    for variant, name in VARIANTS.items():
        assert sum(runs.where(variant=variant, load="closed")["count"]) > 0
        assert sum(runs.where(variant=variant, load="open")["count"]) > 0
        assert name in done.stdout
        assert name in page
