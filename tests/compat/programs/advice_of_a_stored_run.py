"""A notebook reads states and capacities from rows, asks for advice, and compares runs."""

from pathlib import Path

import pytest

import ztransport_bench

runs = ztransport_bench.load(Path(__file__).parents[1] / "stored-0.7.0/record")
rows = ztransport_bench.results(runs)
assert {row["variant"] for row in rows} == {"plain", "tls"}
for row in rows:
    assert "capacity_rate" in row
    assert bool(row["overloaded"]) == (row["state"] == "overloaded")

assert "TLS" in ztransport_bench.advice(runs, rate=100, p99_ms=1000)
with pytest.raises(ztransport_bench.BenchError):
    ztransport_bench.advice(runs, 0, 10)
assert isinstance(ztransport_bench.compare(runs, runs), str)
