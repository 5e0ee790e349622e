"""The CPU cost of a gRPC call, compared with grpc.aio and bare h2.

The lower bound is a Rust server on the `h2` crate alone; the first run builds it, which takes
minutes. nghttp2's h2load sends empty unary calls over TLS, 64 in flight on 4 connections. The
servers take turns on one core. The result is the server process's CPU time per call.
"""

from __future__ import annotations

import argparse
import asyncio
import functools
import http.server
import json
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
from comparisons import h2load
from ztransport import certs
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.placement import placement
from ztransport_bench.host.processes import Role

METHOD = "bench.Calls/Empty"
WORK = "empty, 64 in flight"
MANIFEST = Path(__file__).parents[2] / "rust" / "load" / "Cargo.toml"
EXAMPLE = ["--manifest-path", str(MANIFEST), "--example", "bare_h2", "--features", "bare-h2"]
BARE = "h2, tokio and rustls in Rust"
EDGE = "an edge: token checked, rule looked up, audited, passed on"
ISSUER = "https://issuer.invalid"


def tell(address: str | None) -> None:
    """Print this server's address for the parent process."""
    sys.stdout.write(f"{address}\n")
    sys.stdout.flush()


def _tls(folder: Path) -> zt.TLSConfig:
    return zt.TLSConfig(
        certificate_chain=(folder / "chain.pem").read_bytes(),
        private_key=(folder / "key.pem").read_bytes(),
        trust=((folder / "ca.pem").read_bytes(),),
    )


def _sync_echo(message: zt.Message) -> bytes:
    return bytes(message.payload)


async def _async_echo(message: zt.Message) -> bytes:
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
    """Serves the JWKS that verifies the tokens, without logging."""

    def log_message(self, *_: object) -> None:
        """Suppress the access log."""


async def _edge(folder: Path) -> None:
    """Run an edge that verifies each call's token, checks its rule and audits it."""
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
    """Write the edge's JWKS and audit key, and return a token that the JWKS verifies."""
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from joserfc import jwt
    from joserfc.jwk import ECKey

    from ztransport.edge.audit._signed_log import SigningKey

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
        "broker": _trio(_node, folder, _sync_echo),
        "grpc.aio": lambda: asyncio.run(_grpc_aio(folder)),
        "ztransport, plain handler": _trio(_node, folder, _sync_echo),
        "ztransport, async handler": _trio(_node, folder, _async_echo),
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
    """Return the cargo command that builds or runs the baseline server on the bare `h2` crate."""
    return ["cargo", act, "--release", "--locked", "--quiet", *EXAMPLE, *last]


class Server(Role):
    """A server's process, on a core of its own."""

    def __init__(self, name: str, folder: Path, core: int) -> None:
        python_command = [
            sys.executable,
            "-m",
            "comparisons.grpc_calls",
            "--serve",
            name,
            "--folder",
        ]
        # `cargo run` replaces itself with the server, so the pid whose CPU time is measured is the
        # server's.
        command = cargo("run", "--") if name == BARE else python_command
        super().__init__(name, [*command, str(folder)], folder / "errors", core=core)
        self.address = self.line()


def check(server: Server, folder: Path) -> None:
    """Check that a real call succeeds, because h2load sees only the HTTP status."""
    credentials = grpc.ssl_channel_credentials((folder / "ca.pem").read_bytes())
    with grpc.secure_channel(
        server.address, credentials, [("grpc.enable_http_proxy", 0)]
    ) as channel:
        call: Any = channel.unary_unary(f"/{METHOD}")
        headers = (("authorization", (folder / "authorization").read_text()),)
        assert call(b"x", timeout=10, metadata=headers) == b"x"


def measure(harness: h2load.Harness) -> None:
    """Start all servers, and compare them."""
    if shutil.which("cargo") is None or not MANIFEST.exists():
        raise BenchError("the bare server is built from source: run this in a checkout, with Rust")
    subprocess.run(cargo("build"), check=True)
    folder = harness.folder
    with ExitStack() as stack:

        def start(name: str, role: str) -> Server:
            return stack.enter_context(closing(Server(name, folder, placement()[role])))

        authority = certs.create_authority("bench")
        leaf = authority.issue(["127.0.0.1"])
        (folder / "ca.pem").write_bytes(authority.certificate_pem)
        (folder / "chain.pem").write_bytes(leaf.chain_pem)
        (folder / "key.pem").write_bytes(leaf.key_pem)
        token = f"Bearer {_write_token(folder)}"
        (folder / "authorization").write_text(token)
        (folder / "broker").write_text(start("broker", "generator").address)
        loads = {}
        for name in NAMES:
            server = start(name, "broker")
            check(server, folder)
            url = f"https://{server.address}/{METHOD}"
            loads[h2load.Cell(WORK, name)] = h2load.Load(url, [server.pid], authorization=token)
        harness.compare(loads)


def main() -> None:
    """Run the comparison, or with `--serve` one of its servers."""
    parser = h2load.parser("python -m comparisons.grpc_calls", __doc__)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    parser.add_argument("--folder", type=Path, help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.serve:
        serve(given.serve, given.folder)
    else:
        h2load.main(parser.prog, given, measure)


if __name__ == "__main__":
    main()
