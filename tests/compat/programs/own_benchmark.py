"""A script benchmarks its own handler, and reads the CSV, the JSON and the record. It judges no figure."""

import csv
import json
import subprocess
from pathlib import Path

import ztransport_bench

MEASURED = (0, 3)  # 3: too few valid blocks, as on a busy machine


def bench(words):
    done = subprocess.run(
        ["ztransport", "bench", *words.split()], capture_output=True, text=True, timeout=200
    )
    assert done.returncode in MEASURED, done
    return done.stdout


Path("shop.py").write_text("def handle(message):\n    return message.payload[:8]\n")
Path("shop.toml").write_text(
    'size = "1KiB"\nrate = 500\nconnections = 2\nhandler = "shop:handle"\nlabel = "file"\n'
)
bench(
    "run --config shop.toml --variant plain --variant tls --blocks 2 --seconds 0.5 --in-flight 8 --loop asyncio"
    " --cipher aes-gcm --seed 7 --label option --directory record --csv figures.csv"
)

manifest = json.loads(Path("record/manifest.json").read_text())
assert (manifest["schema_version"] >= 1, manifest["seed"], manifest["label"]) == (True, 7, "option")
with open("figures.csv", newline="") as file:
    table = csv.DictReader(file)
    assert table.fieldnames[:16] == [
        *("label", "workload", "title", "variant", "load", "offered_rate", "messages_per_second"),
        *("throughput_ratio", "throughput_ratio_low", "throughput_ratio_high", "verdict"),
        *("p50_us", "p99_us", "cores", "server_cores", "cpu_us_per_message"),
    ]
    assert {(row["label"], row["workload"]) for row in table} <= {("option", "custom")}

assert "scenes" in json.loads(bench("report record --json"))
assert Path("record/page.html").stat().st_size
runs = ztransport_bench.load("record")
assert {"plain", "tls"} <= set(runs["variant"])
assert len(runs.where(variant="tls", load="closed")["throughput"])
assert str(ztransport_bench.answer(runs))
assert "request-128-x64" in bench("list")
assert isinstance(json.loads(bench("env")), dict)
wrong = subprocess.run(
    ["ztransport", "bench", "run", "--size", "5GiB"], capture_output=True, timeout=100
)
assert wrong.returncode == 2
