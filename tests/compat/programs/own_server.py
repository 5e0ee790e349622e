"""A whole server is measured, with its start-up and a background task: from TOML on Trio, and on asyncio."""

import csv
import subprocess
from pathlib import Path

import ztransport_bench as bench

Path("depot.py").write_text(
    """
import asyncio, os, time
from contextlib import asynccontextmanager
from pathlib import Path
import trio

async def compact():
    while True:
        await trio.sleep(0.01)
        end = time.thread_time() + 0.003
        while time.thread_time() < end:
            pass

@asynccontextmanager
async def on_trio(node):
    await trio.sleep(0.2)
    node.handle("orders.place", lambda message: b"ok")
    async with trio.open_nursery() as tasks:
        tasks.start_soon(compact)  # It never ends by itself.
        yield

@asynccontextmanager
async def on_asyncio(node):
    await asyncio.sleep(0.2)
    seen = set()
    node.handle("orders.place", lambda message: seen.add(message.payload))
    yield
    if seen:
        Path(os.environ["BENCH_VARIANT"] + ".seen").write_bytes(b" ".join(seen))
"""
)
Path("depot.toml").write_text(
    'servicer = "depot:on_trio"\nmethod = "orders.place"\nrate = 500\np99 = "2s"\n'
)
words = "ztransport bench run --config depot.toml --variant plain,tls --blocks 2 --seconds 1.5 --in-flight 4"
done = subprocess.run(
    [*words.split(), "--directory", "r", "--csv", "r.csv"],
    capture_output=True,
    text=True,
    timeout=150,
)
assert done.returncode in (0, 3), done.stdout + done.stderr  # 3: too few blocks on a busy machine

runs = bench.load("r")
assert (runs.rate, runs.p99_ms) == (500, 2000)
rows = bench.results(runs)
assert all(0 < row["background_share"] < 1 for row in rows)
(row,) = (one for one in rows if (one["variant"], one["offered_rate"]) == ("tls", 500))
assert row["unbroken_server_cpu_us"] > 0
with open("r.csv", encoding="utf-8", newline="") as file:
    assert next(csv.reader(file))[52:54] == ["unbroken_server_cpu_us", "background_share"]
(load,) = (one for one in runs.run.windows if one.get("unbroken") and one["variant"] == "tls")
assert (
    len(load["per_second"]) >= 2
    and sum(one["count"] for one in load["per_second"]) == load["count"]
)
first = load["per_second"][0]
assert 0 < first["p50_us"] <= first["slowest_us"] and first["memory_bytes"] > 1 << 20

short = {"variant": "tls", "blocks": 1, "seconds": 0.2, "in_flight": 4, "rate": 500}
runs = bench.measure(
    servicer="depot:on_asyncio", method="orders.place", payload=b"tea", directory="a", **short
)
assert sum(runs["count"]) > 0 and runs.p99_ms is None
assert Path("tls.seen").read_bytes() == b"tea"
