"""A cluster with three brokers is measured, and a program reads the followers' part and both choices."""

import ztransport_bench as bench

VARIANTS = ["plain", "tls", "gateway-tls", "proxy-tls:relay"]

runs = bench.measure(
    pattern="cluster", brokers=3, variant=VARIANTS, rate=200, duration="1m20s", directory="r"
)
rows = {row["variant"]: row for row in bench.results(bench.load("r")) if row["offered_rate"] == 200}
assert set(VARIANTS) <= set(rows), rows.keys()
assert all(
    0 < rows[name]["followers_us_per_message"] < rows[name]["server_cpu_us_per_message"]
    for name in VARIANTS
)

decision = bench.answer(runs).decision
assert set(decision.recommended) <= {"tls", "proxy-tls:relay"}, decision
assert set(decision.first_hop) <= {"gateway-tls", "proxy-tls:relay"}, decision
