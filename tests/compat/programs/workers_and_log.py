"""A server's worker processes count, its log is shown but not stored, and rejections confirm no budget."""

import subprocess
from pathlib import Path

import ztransport_bench as bench

Path("notary.py").write_text(
    """
import sys, time
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
import ztransport as zt

def load_keys():
    global keys
    keys = b"k" * (150 << 20)

def sign(payload):
    end = time.thread_time() + 0.01
    while time.thread_time() < end:
        pass
    return payload

@contextmanager
def setup(node):
    with ProcessPoolExecutor(1, initializer=load_keys) as pool:
        pool.submit(sign, b"").result()
        print("logged in with example-secret", file=sys.stderr)
        node.handle("sign", lambda message: pool.submit(sign, message.payload).result())
        yield

def refuse(message):
    raise zt.Rejected(503, "closed for the day")
"""
)
words = "ztransport bench run --servicer notary:setup --method verify --method sign --directory r"  # The last wins.
words += " --variant tls --rate 10 --p99 5s --connections 1 --in-flight 1 --blocks 1 --seconds 3"
done = subprocess.run(words.split(), capture_output=True, text=True, timeout=180)
assert done.returncode in (0, 3), done.stdout + done.stderr  # 3: too few blocks on a busy machine
assert (done.stdout + done.stderr).count("example-secret") == 1
assert not any(b"example-secret" in file.read_bytes() for file in Path("r").iterdir())

runs = bench.load("r")
(row,) = (one for one in bench.results(runs) if one["offered_rate"] == 10)
assert row["unbroken_server_cpu_us"] > 8000, row
(load,) = (one for one in runs.run.windows if one.get("unbroken"))
assert load["per_second"][0]["memory_bytes"] > 150 << 20

short = {"variant": "tls", "blocks": 1, "seconds": 2.5, "in_flight": 4}
decision = bench.answer(
    bench.measure(handler="notary:refuse", rate=1000, p99="5s", directory="a", **short)
).decision
assert not decision.recommended and decision.sustained_rate is None, decision
reason = decision.ruled_out["tls"]
assert reason.cause == "rejects" and reason.figures[0] > 0.99, reason
