"""`ztransport bench grpc`: what a gRPC call costs, beside grpc.aio and bare h2.

The floor is a server in Rust on the crate `h2` alone; the first run builds it, which takes minutes.
The load is h2load's, of nghttp2: empty unary calls over TLS, 64 in flight on 4 connections. All
servers answer on one core in turn. The figure is processor time of the server's process for a call.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import http.server
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import trio

import ztransport as zt
from ztransport import certs
from ztransport_bench import report
from ztransport_bench.comparisons.contenders import rounds, tables
from ztransport_bench.comparisons.contenders.protocol import Sample
from ztransport_bench.host import environment
from ztransport_bench.host.placement import placement
from ztransport_bench.host.processes import ANSWER_S_MAX, BenchError, Progress, Role, scratch_folder

METHOD = "bench.Calls/Empty"
MESSAGE = bytes(5)
"""An empty message as it stands on the wire."""
MANIFEST = Path(__file__).parents[3] / "rust" / "load" / "Cargo.toml"
EXAMPLE = ["--manifest-path", str(MANIFEST), "--example", "bare_h2", "--features", "bare-h2"]
BARE = "h2, tokio and rustls in Rust"
EDGE = "an edge: token checked, rule looked up, audited, passed on"
ISSUER = "https://issuer.invalid"


def tell(address: str | None) -> None:
    """Tell the run where this server listens."""
    sys.stdout.write(f"{address}\n")
    sys.stdout.flush()


def _tls(folder: Path) -> zt.TLSConfig:
    return zt.TLSConfig(
        certificate_chain=(folder / "chain.pem").read_bytes(),
        private_key=(folder / "key.pem").read_bytes(),
        trust=((folder / "ca.pem").read_bytes(),),
    )


def _plain(message: zt.Message) -> bytes:
    return bytes(message.payload)


async def _task(message: zt.Message) -> bytes:
    return bytes(message.payload)


async def _node(folder: Path, handler: Callable[..., Any]) -> None:
    async with zt.open_node(
        "127.0.0.1:0", cluster="b", node_id="n", tls=_tls(folder), protocols=("zt/1", "grpc")
    ) as node:
        node.handle(METHOD, handler)
        tell(node.address)
        await trio.sleep_forever()


async def _gateway(folder: Path) -> None:
    address = (folder / "broker").read_text().strip()
    async with zt.open_node(
        "127.0.0.1:0", cluster="b", node_id="g", tls=_tls(folder), protocols=("zt/1", "grpc")
    ) as node:
        broker = await node.connect(address)
        node.handle(METHOD, lambda message: message.forward(broker))
        tell(node.address)
        await trio.sleep_forever()


class _Keys(http.server.SimpleHTTPRequestHandler):
    """Serves the keys of the tokens, and says nothing."""

    def log_message(self, *_: object) -> None:
        """Write no line for each request."""


async def _edge(folder: Path) -> None:
    """An edge that checks the token of each call, looks up its rule and writes its line."""
    from ztransport.edge import Access, Rule, open_edge
    from ztransport.edge.audit import AuditLog
    from ztransport.edge.authentication import Authentication
    from ztransport.edge.tokens import Tokens

    handler = functools.partial(_Keys, directory=folder / "keys")
    keys = http.server.HTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=keys.serve_forever, daemon=True).start()
    tokens = Tokens(ISSUER, "bench", jwks_url=f"http://127.0.0.1:{keys.server_port}/jwks.json")
    async with (
        AuditLog(folder / "audit", folder / "audit.key") as audit,
        open_edge(
            "127.0.0.1:0",
            brokers=[(folder / "broker").read_text().strip()],
            cluster="b",
            node_id="e",
            tls=_tls(folder),
            authentication=Authentication([tokens]),
            access=Access((Rule(callers=("load",), calls=(METHOD,)),)),
            audit=audit,
        ) as edge,
    ):
        tell(edge.node.address)
        await trio.sleep_forever()


def _write_token(folder: Path) -> str:
    """Make keys for the edge, and return a token that one of them has signed."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from joserfc import jwt
    from joserfc.jwk import ECKey

    from ztransport.edge.signed_log import SigningKey

    key = ECKey.generate_key("P-256", {"kid": "1"})
    (folder / "keys").mkdir()
    (folder / "keys/jwks.json").write_text(json.dumps({"keys": [key.as_dict(private=False)]}))
    SigningKey("bench", Ed25519PrivateKey.generate()).write(folder / "audit.key")
    now = int(time.time())
    claims = {"iss": ISSUER, "aud": "bench", "client_id": "load", "iat": now, "exp": now + 86_400}
    return jwt.encode({"alg": "ES256", "typ": "at+jwt", "kid": "1"}, claims, key)


async def _grpc_aio(folder: Path) -> None:
    async def empty(request: bytes, _: Any) -> bytes:
        return request

    server = grpc.aio.server()
    handler: Any = grpc.unary_unary_rpc_method_handler(empty)
    service, method = METHOD.split("/")
    services = grpc.method_handlers_generic_handler(service, {method: handler})
    server.add_generic_rpc_handlers((services,))
    pair = ((folder / "key.pem").read_bytes(), (folder / "chain.pem").read_bytes())
    port = server.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([pair]))
    await server.start()
    tell(f"127.0.0.1:{port}")
    await server.wait_for_termination()


def _trio(main: Callable[..., Coroutine[Any, Any, None]], *arguments: Any) -> Callable[[], None]:
    return lambda: trio.run(main, *arguments)


def serve(name: str, folder: Path) -> None:
    """Run one server until it is killed."""
    servers: dict[str, Callable[[], None]] = {
        "broker": _trio(_node, folder, _plain),
        "grpc.aio": lambda: asyncio.run(_grpc_aio(folder)),
        "ztransport, plain handler": _trio(_node, folder, _plain),
        "ztransport, async handler": _trio(_node, folder, _task),
        "ztransport, passed on to another node": _trio(_gateway, folder),
        EDGE: _trio(_edge, folder),
    }
    servers[name]()


NAMES = (
    "grpc.aio",
    BARE,
    "ztransport, plain handler",
    "ztransport, async handler",
    "ztransport, passed on to another node",
    EDGE,
)


def cargo(act: str, *last: str) -> list[str]:
    """Return the command that builds or runs the bare server."""
    return ["cargo", act, "--release", "--locked", "--quiet", *EXAMPLE, *last]


class Server(Role):
    """A server's process, on a core of its own."""

    def __init__(self, name: str, folder: Path, core: int) -> None:
        own = [
            sys.executable,
            "-m",
            "ztransport_bench.comparisons.grpc_calls",
            "--serve",
            name,
            "--folder",
        ]
        # Cargo becomes the program that it runs.
        command = cargo("run", "--") if name == BARE else own
        super().__init__(name, [*command, str(folder)], folder / "errors", core=core)
        self.address = self.line()


def check(server: Server, folder: Path) -> None:
    """See that the server answers: h2load looks only at HTTP's status."""
    credentials = grpc.ssl_channel_credentials((folder / "ca.pem").read_bytes())
    with grpc.secure_channel(server.address, credentials) as channel:
        call: Any = channel.unary_unary(f"/{METHOD}")
        headers = (("authorization", (folder / "authorization").read_text()),)
        assert call(b"x", timeout=10, metadata=headers) == b"x"


def window(server: Server, folder: Path, seconds: int) -> Sample:
    """Put one server under load, from the client's core."""
    authorization = (folder / "authorization").read_text()
    headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
    headers += ["-H", f"authorization: {authorization}"]
    command = ["h2load", "-D", str(seconds), "-c4", "-m16", "-d", str(folder / "message"), *headers]
    command.append(f"https://{server.address}/{METHOD}")
    before, told = environment.cpu_ns(server.pid), ""
    with closing(Role("h2load", command, folder / "load", core=placement()["generator"])) as load:
        while not told.endswith(" data"):
            told += f"\n{load.line(seconds + ANSWER_S_MAX)}"
    spent = environment.cpu_ns(server.pid) - before
    calls = re.search(r"(\d+) succeeded, 0 failed, 0 errored", told)
    # A refusal is a success for HTTP, but has no message.
    data = re.search(r"\((\d+)\) data", told)
    if calls is None or data is None or int(data[1]) < int(calls[1]) * len(MESSAGE):
        raise BenchError(f"{server.title} has not answered every call: {' '.join(told.split())}")
    return Sample(int(calls[1]), 0, seconds, server_cpu_s=spent / 1e9)


def measure(seconds: int, count: int) -> str:
    """Measure all servers in turn, round by round, and return the table."""
    with scratch_folder("grpc") as folder, ExitStack() as stack, Progress() as progress:

        def start(name: str, role: str) -> Server:
            return stack.enter_context(closing(Server(name, folder, placement()[role])))

        authority = certs.create_authority("bench")
        leaf = authority.issue(["127.0.0.1"])
        (folder / "ca.pem").write_bytes(authority.certificate_pem)
        (folder / "chain.pem").write_bytes(leaf.chain_pem)
        (folder / "key.pem").write_bytes(leaf.key_pem)
        (folder / "message").write_bytes(MESSAGE)
        (folder / "authorization").write_text(f"Bearer {_write_token(folder)}")
        (folder / "broker").write_text(start("broker", "generator").address)
        servers = {name: start(name, "broker") for name in NAMES}
        for server in servers.values():
            check(server, folder)
        seen = rounds.run(
            NAMES, count, 0, lambda name: window(servers[name], folder, seconds), progress
        )
    rows = [
        [
            name,
            tables.cpu_micros(samples, "server_cpu_s"),
            tables.rate_text(rounds.level(samples, rounds.rate)),
            tables.ratio_text(rounds.ratio(samples, seen["grpc.aio"], rounds.per_server_second)),
        ]
        for name, samples in seen.items()
    ]
    headers = ["server", "CPU µs per call", "calls/s", "calls per CPU second ÷ grpc.aio"]
    return report.table(headers, rows)


def main() -> None:
    """Measure, or be one of the servers."""
    parser = argparse.ArgumentParser(prog="ztransport bench grpc", description=__doc__)
    parser.add_argument("--seconds", type=int, default=2, help="length of a window")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        serve(given.serve, given.folder)
        return
    if shutil.which("h2load") is None:
        sys.exit("h2load is not there: install nghttp2-client")
    if shutil.which("cargo") is None or not MANIFEST.exists():
        sys.exit("the bare server is built from the sources: run this in a checkout, with Rust")
    subprocess.run(cargo("build"), check=True)
    if len(os.sched_getaffinity(0)) < 2:
        sys.exit("two cores are needed: one for the servers, one for the load")
    try:
        sys.stdout.write(f"{measure(given.seconds, given.rounds)}\n")
    except BenchError as error:
        sys.exit(f"ztransport bench grpc: {error}")


if __name__ == "__main__":
    main()
