"""Loads proxies with h2load, which sends small CreateProcessInstance calls over TLS.

The measured process has one core; the load and the upstream share the other. Proxies forward in
plaintext to a ztransport node, which is fast enough to saturate them.
"""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

import ztransport as zt
from comparisons import h2load
from tests.stress.edge_upstream.stage import Stage
from tests.support.checks import Checks
from tests.support.tools import ROOT, built
from ztransport.edge import zeebe
from ztransport_bench import record
from ztransport_bench.host.environment import pin

METHOD = f"{zeebe.SERVICE}/CreateProcessInstance"
OTHER = "shop.Orders/Place"
RULES = f"""[[allow]]
callers = "deployer"
calls = "CreateProcessInstance"
resources = "order"
[[allow]]
callers = "deployer"
calls = "{OTHER}"
"""
MESSAGE = zeebe.CreateProcessInstanceRequest(bpmnProcessId="order", variables='{"amount": 7}')
REPLY = zeebe.CreateProcessInstanceResponse(
    bpmnProcessId="order", version=1, processDefinitionKey=1 << 51, processInstanceKey=1 << 52
).SerializeToString()


@dataclass
class Contender:
    """A server or proxy process whose CPU time is measured, and the method to call on it."""

    name: str
    pid: int
    address: str
    method: str = METHOD


async def _node() -> None:
    settings = {"cluster": "c", "node_id": "n", "tls": None, "idle": "sleep"}
    async with zt.open_node("127.0.0.1:0", protocols=("zt/1", "grpc"), **settings) as node:
        node.handle_prefix("", lambda _: REPLY)
        print(node.address, flush=True)
        await trio.sleep_forever()


def upstream(stage: Stage) -> str:
    """Start a node that answers every call, and return its address."""
    process = stage.start("server", sys.executable, "-m", __name__, PYTHONPATH=ROOT)
    return process.stdout.readline().strip()


@contextmanager
def staged(folder: Path) -> Iterator[tuple[Stage, int]]:
    """Yield a stage in a new subfolder, and the core for the measured processes.

    The stage's processes start on the last core.
    """
    cores = os.sched_getaffinity(0)
    with Stage(Path(tempfile.mkdtemp(dir=folder))) as stage:
        stage.callback(os.sched_setaffinity, 0, cores)
        os.sched_setaffinity(0, {max(cores)})
        yield stage, min(cores)


def loads(contenders: list[Contender], token: str, core: int) -> dict[h2load.Cell, h2load.Load]:
    """Pin the measured processes to ``core``, and return the h2load settings for each."""
    for contender in contenders:
        pin(contender.pid, core)
    return {
        h2load.Cell("64 in flight", contender.name): h2load.Load(
            f"https://{contender.address}/{contender.method}",
            [contender.pid],
            MESSAGE.SerializeToString(),
            len(REPLY),
            authorization=token,
            cores=sorted(os.sched_getaffinity(0)),
        )
        for contender in contenders
    }


def harness_in(folder: Path) -> h2load.Harness:
    home = built("h2load")
    libraries = "LD_LIBRARY_PATH=" + ":".join(map(str, home.glob("**/lib/*-linux-gnu")))
    return h2load.Harness(folder, program=("env", libraries, str(home / "usr/bin/h2load")))


def report(harness: h2load.Harness, part: str, versions: str, checks: Checks) -> None:
    """Report the table of the mark edge_PART, and write results/edge-PART.json for `--show`."""
    found = harness.record(["make", "stress", "NAME=edge_upstream", f"ARGS={part}"])
    record.write(ROOT / "results" / f"edge-{part}.json", found)
    caption = f"Medians of {harness.rounds} rounds, with {versions}."
    checks.table(f"edge_{part}", h2load.table(found), caption, cells=found["cells"])


if __name__ == "__main__":
    trio.run(_node)
