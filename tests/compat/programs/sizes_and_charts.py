"""One run measures several sizes, and a program saves its chart and tells its rows apart."""

from pathlib import Path

import ztransport_bench as bench

runs = bench.measure(
    sizes=["128", "64KiB"], variant=["plain", "tls"], rate=200, duration="1m10s", directory="r"
)
rows = [row for row in bench.results(runs) if row["offered_rate"] == 200]
assert {(row["workload"], row["variant"]) for row in rows} >= {
    (f"custom-{size}", variant) for size in (128, 65536) for variant in ("plain", "tls")
}, rows
assert {row["payload_bytes"] for row in rows} == {128, 65536}
assert all(row["begun_at"] and row["processor"] for row in rows)

figure = bench.charts(bench.load("r"))["Server CPU time against size"]
figure.set_size_inches(8, 4)
figure.savefig("cost.pdf")
assert Path("cost.pdf").read_bytes().startswith(b"%PDF")
