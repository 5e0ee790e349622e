"""A script climbs a ladder of rates and measures publishing, and reads the new columns. It judges no figure."""

import json
import subprocess
from pathlib import Path

import ztransport_bench

SHORT = "--variant plain --variant tls --blocks 2 --seconds 0.2 --connections 2 --in-flight 4"


def bench(words):
    done = subprocess.run(
        ["ztransport", "bench", *words.split()], capture_output=True, text=True, timeout=200
    )
    assert done.returncode in (0, 3), done  # 3: too few valid blocks, as on a busy machine
    return done.stdout


Path("shop.py").write_text(
    "import time\n\ndef handle(message):\n    time.sleep(0.0002)\n    return b''\n"
)
bench(f"run --rate auto --p99 1s --handler shop:handle {SHORT} --directory ladder --csv ladder.csv")
scenario = json.loads(Path("ladder/manifest.json").read_text())["scenario"]
assert scenario["ladder"] is True and len(scenario["rates_asked"]) > 1
runs = ztransport_bench.load("ladder")
unbroken = runs.where(unbroken=True)
assert len(unbroken["variant"]) and not any(unbroken["counts"])

added = [f"added_{name}{end}_us" for name in ("server_cpu", "p50") for end in ("", "_low", "_high")]
last = [*added, "overall_p99_us", "unbroken_seconds", "unbroken_p99_us", "unbroken_slowest_us"]
rows = ztransport_bench.results(runs)
assert set(last) <= rows[0].keys()
assert ",".join(["p90_us", *last]) in Path("ladder.csv").read_text().splitlines()[0]
assert any(row["unbroken_seconds"] and row["unbroken_slowest_us"] for row in rows)
assert "scenes" in json.loads(bench("report ladder --p99 5ms --json"))

bench(f"run --pattern cluster-publish --size 1KiB --rate 500 {SHORT} --directory publishing")
assert {"plain", "tls"} <= {
    row["variant"] for row in ztransport_bench.results(ztransport_bench.load("publishing"))
}
try:
    ztransport_bench.load("nowhere")
except ztransport_bench.BenchError:
    pass
else:
    raise AssertionError("a missing record was loaded")
