"""Measures CPU per call and rate of the edge, of nginx's grpc_pass and of a bare grpc.aio server.

h2load sends small CreateProcessInstance calls over TLS. The measured process has one core; the load
and the upstream share the other. Proxies forward in plaintext, once to a grpc.aio server and once
to a ztransport node, which is fast enough to saturate them.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import grpc
import trio

import ztransport as zt
from comparisons import h2load
from tests.stress.edge_upstream.stage import Stage, wait_for_port
from tests.support.addresses import free_port
from tests.support.checks import Checks
from tests.support.nginx import portable
from tests.support.tools import ROOT, built
from ztransport.edge import zeebe
from ztransport_bench import record
from ztransport_bench.host.environment import pin
from ztransport_bench.proxies import nginx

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
NGINX = """daemon off; master_process off; pid {port}.pid; error_log stderr; events {{ }}
http {{
  access_log off; keepalive_requests 100000000;
  client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .;
  scgi_temp_path .;
  upstream behind {{ server {upstream}; keepalive 128; keepalive_requests 100000000; }}
  server {{
    listen 127.0.0.1:{port} ssl; http2 on; ssl_protocols TLSv1.3;
    ssl_certificate {chain}; ssl_certificate_key {key};
    location / {{ grpc_pass grpc://behind; }}
  }}
}}"""
BARE = "grpc.aio without a proxy"


@dataclass
class Contender:
    """A server or proxy process whose CPU time is measured, and the method to call on it."""

    name: str
    pid: int
    address: str
    method: str = METHOD


async def _aio(*pem: str) -> None:
    async def reply(*_: object) -> bytes:
        return REPLY

    service, name = METHOD.split("/")
    methods = {name: grpc.unary_unary_rpc_method_handler(reply)}
    server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler(service, methods)])
    if pem:
        pair = tuple(Path(file).read_bytes() for file in pem)  # noqa: ASYNC240
        port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    else:
        port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(f"127.0.0.1:{port}", flush=True)
    await server.wait_for_termination()


async def _node() -> None:
    settings = {"cluster": "c", "node_id": "n", "tls": None, "idle": "sleep"}
    async with zt.open_node("127.0.0.1:0", protocols=("zt/1", "grpc"), **settings) as node:
        node.handle_prefix("", lambda _: REPLY)
        print(node.address, flush=True)
        await trio.sleep_forever()


def server(stage: Stage, *arguments: object) -> tuple[int, str]:
    process = stage.start("server", sys.executable, "-m", __name__, *arguments, PYTHONPATH=ROOT)
    return process.pid, process.stdout.readline().strip()


def _nginx(stage: Stage, upstream: str) -> tuple[int, str]:
    port = free_port()
    text = NGINX.format(port=port, upstream=upstream, chain=stage.chain, key=stage.key)
    text = portable(text, nginx.find())
    (stage.folder / f"{port}.conf").write_text(text)
    options = "-p", stage.folder, "-c", f"{port}.conf", "-e", "stderr"
    process = stage.start("nginx", nginx.find().path, *options)
    wait_for_port(port, process)
    return process.pid, f"127.0.0.1:{port}"


def _contenders(stage: Stage) -> tuple[list[Contender], str]:
    contenders = [Contender(BARE, *server(stage, "aio", stage.key, stage.chain))]
    for name, kind in ("grpc.aio", "aio"), ("a ztransport node", "node"):
        _, upstream = server(stage, kind)
        process, edge = stage.secured_edge(upstream, rules=RULES, audit=kind)
        contenders.append(Contender(f"nginx to {name}", *_nginx(stage, upstream)))
        contenders.append(Contender(f"edge to {name}", process.pid, edge["address"]))
    title = "edge to a ztransport node, service other than Zeebe's"
    contenders.append(Contender(title, process.pid, edge["address"], OTHER))
    return contenders, stage.authorization(edge["token_url"])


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


@contextmanager
def _servers(folder: Path) -> Iterator[dict[h2load.Cell, h2load.Load]]:
    with staged(folder) as (stage, core):
        many = loads(*_contenders(stage), core)
        single = {
            replace(cell, work="1 in flight"): replace(load, connections=1, in_flight=1)
            for cell, load in many.items()
        }
        yield many | single


def run(folder: Path, checks: Checks) -> None:
    """Measure every process with 64 calls in flight and with one, and report the table."""
    harness = harness_in(folder)
    harness.compare(lambda: _servers(folder))
    report(harness, "costs", f"{nginx.find().version} and grpcio {grpc.__version__}", checks)


if __name__ == "__main__":
    if sys.argv[1] == "node":
        trio.run(_node)
    else:
        asyncio.run(_aio(*sys.argv[2:]))
