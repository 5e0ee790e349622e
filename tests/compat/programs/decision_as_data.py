"""A CI script searches capacity, and reads the decision from JSON and from Python. It judges no figure."""

import json
import subprocess
from pathlib import Path

import ztransport_bench

SHORT = "--variant plain --variant tls --blocks 2 --seconds 0.2 --connections 2 --in-flight 4"
MAPPINGS = ("ruled_out", "inconclusive", "capacity")


def bench(words):
    done = subprocess.run(
        ["ztransport", "bench", *words.split()], capture_output=True, text=True, timeout=200
    )
    assert done.returncode in (0, 3), done  # 3: too few valid blocks, as on a busy machine
    return done.stdout


def decision(folder):
    """Return the decision in JSON, after comparing it with that of `answer`."""
    found = json.loads(bench(f"report {folder} --json"))["decision"]
    own = ztransport_bench.answer(ztransport_bench.load(folder)).decision
    assert (list(own.recommended), own.sustained_rate) == (
        found["recommended"],
        found["sustained_rate"],
    )
    assert all(set(getattr(own, name)) == set(found[name]) for name in MAPPINGS)
    for variant, capacity in own.capacity.items():
        for name in "rate", "share", "share_low", "share_high":
            assert getattr(capacity, name) == found["capacity"][variant][name]
    for name in MAPPINGS[:2]:
        for variant, reason in getattr(own, name).items():
            assert (reason.cause, list(reason.figures)) == tuple(
                map(found[name][variant].get, ("cause", "figures"))
            )
    assert ["tls" in found[name] for name in ("recommended", *MAPPINGS[:2])].count(True) == 1
    return found


Path("shop.py").write_text(
    "import time, ztransport\n\n"
    "def handle(message):\n    time.sleep(0.0002)\n    return b''\n\n"
    "def shed(message):\n    raise ztransport.Overloaded('try later')\n"
)
bench(f"run --rate auto --p99 1s --handler shop:handle {SHORT} --directory search")
found = decision("search")
assert set(found["capacity"]) == {"plain", "tls"}
assert found["capacity"]["plain"]["share"] == (found["capacity"]["plain"]["rate"] and 1)
steps = ztransport_bench.load("search").where(staircase=True)
assert (
    set(steps["variant"]) == {"plain", "tls"}
    and all(steps["rate_asked"] > 0)
    and not any(steps["counts"])
)

bench(f"run --rate 500 --p99 1s --handler shop:shed {SHORT} --directory shedding")
found = decision("shedding")
assert (found["recommended"], found["capacity"], found["sustained_rate"]) == ([], {}, None)
