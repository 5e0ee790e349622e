"""A build gives the benchmark a time, and `--check` passes a met budget and fails a missed one.

How closely the time is kept depends on the machine, and is not checked.
"""

import json
import subprocess
from pathlib import Path

import ztransport_bench as bench


def command(words, code):
    done = subprocess.run(
        ["ztransport", "bench", *words.split()], capture_output=True, text=True, timeout=220
    )
    assert done.returncode == code, (words, done.returncode, done.stdout + done.stderr)
    return done.stdout


Path("shop.py").write_text(
    """
import asyncio

async def handle(message):
    await asyncio.sleep(0.005)
    return message.payload
"""
)
Path("gate.toml").write_text(
    'handler = "shop:handle"\nvariant = "tls"\nrate = 300\nduration = "1min"\n'
)
command("run --config gate.toml --p99 5s --directory r --check", 0)

runs = bench.load("r")
assert [
    (row["variant"], row["offered_rate"])
    for row in bench.results(runs)
    if row["offered_rate"] == 300
] == [("tls", 300)]
assert list(bench.answer(runs).decision.recommended) == ["tls"]

missed = json.loads(
    command("report r --p99 1ms --json --check", 1)
)  # The reason does not spoil the JSON.
assert not missed["decision"]["recommended"]
command("report r --p99 1ms --json", 0)
