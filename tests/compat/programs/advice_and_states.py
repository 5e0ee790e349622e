"""A notebook reads states and capacities from rows and CSV, asks for advice, and compares two runs."""

import csv
import time

import ztransport_bench as bench

SHORT = {"variant": ["plain", "tls"], "blocks": 2, "seconds": 0.2, "connections": 2, "in_flight": 4}
FIGURES = ("rate", "share", "share_low", "share_high")


def handle(message):
    time.sleep(0.0002)
    return b""


runs = bench.measure(
    rate="auto", p99="1s", handler=handle, directory="search", csv="rows.csv", **SHORT
)
rows, decision = bench.results(runs), bench.answer(runs).decision
assert {row["variant"] for row in rows} == {"plain", "tls"}
with open("rows.csv", encoding="utf-8", newline="") as file:
    lines = list(csv.DictReader(file))
assert list(lines[0])[46:52] == [
    "state",
    *(f"capacity_{name}" for name in FIGURES),
    "sustained_rate",
]
for row, line in zip(rows, lines, strict=True):
    assert row["state"] == line["state"] in ("carried", "saturated", "overloaded", "not measured")
    assert row["overloaded"] == (row["state"] == "overloaded")
    for name in FIGURES:
        assert row[f"capacity_{name}"] == getattr(decision.capacity[row["variant"]], name)
        assert (row[f"capacity_{name}"] is None) == (line[f"capacity_{name}"] == "")
    if row["variant"] in decision.recommended:
        assert row["sustained_rate"] == decision.sustained_rate

texts = (
    bench.advice(runs, 500, 1000),
    bench.advice(runs, rate=1e7, p99_ms=0.5),
    bench.compare(runs, bench.load("search")),
)
assert all(isinstance(text, str) and text for text in texts) and len(set(texts)) == 3
for rate, p99_ms in (0, 10), (500, -1), ("500", 10):
    try:
        bench.advice(runs, rate, p99_ms)
    except bench.BenchError:
        continue
    raise AssertionError(f"{rate!r} and {p99_ms!r} were accepted")
