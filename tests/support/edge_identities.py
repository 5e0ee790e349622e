"""Helpers for authentication tests: a real identity provider, and a node that checks callers."""

from __future__ import annotations

import base64
import contextlib
import json
import ssl
import subprocess
import threading
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import grpc
import pytest
import trio
from joserfc.jwk import ECKey

import ztransport as zt
from tests.support.addresses import free_port
from tests.support.tls import LOOPBACK, config
from tests.support.tools import built
from ztransport.certs import Authority, Leaf
from ztransport.edge._calls import Call
from ztransport.edge.authentication import Authentication

START_SECONDS_MAX = 30
AUDIENCE = "orders"
METHOD = "shop.Orders/Place"
WATCH = "shop.Orders/Watch"


def signing_key(name: str) -> dict[str, Any]:
    """Generate a private key for signing tokens, as a JWK for the identity provider's settings."""
    key = ECKey.generate_key("P-256", {"kid": name, "alg": "ES256", "use": "sig"})
    return dict(key.as_dict(private=True))


@dataclass
class IdentityProvider:
    """A certified OpenID provider, run as a Node.js process."""

    folder: Path
    authority: Authority
    keys: list[dict[str, Any]] = field(default_factory=lambda: [signing_key("first")])
    port: int = field(default_factory=free_port)
    asked: list[str] = field(default_factory=list)
    """The URL paths that the provider has served since it started."""

    def start(self) -> None:
        """Start the provider; after a stop, on the same port as before."""
        chain, key = self.authority.issue(LOOPBACK).write(self.folder, "idp")
        (self.folder / "ca.pem").write_bytes(self.authority.certificate_pem)
        paths = {"chain": str(chain), "key": str(key), "ca": str(self.trust)}
        settings = self.folder / "settings.json"
        settings.write_text(json.dumps({**paths, "port": self.port, "jwks": {"keys": self.keys}}))
        with (self.folder / "idp.log").open("a") as log:
            self.process = subprocess.Popen(
                ["node", "provider.js", settings],
                cwd=built("idp"),
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, (self.folder / "idp.log").read_text()
        self.port = int(line)
        self.asked = []
        self._reader = threading.Thread(target=self._read, args=(self.process.stdout,))
        self._reader.start()

    def _read(self, lines: Any) -> None:
        with lines:
            self.asked.extend(line.strip() for line in lines)

    def stop(self) -> None:
        """Stop the identity provider. Only then is `asked`, the list of served paths, complete."""
        self.process.kill()
        self.process.wait()
        self._reader.join()

    def restart(self, *keys: dict[str, Any]) -> None:
        """Restart the provider with new keys, of which the first signs tokens."""
        self.stop()
        self.keys = list(keys)
        self.start()

    @property
    def issuer(self) -> str:
        return f"https://localhost:{self.port}"

    @property
    def trust(self) -> Path:
        return self.folder / "ca.pem"

    def token(
        self, client: str = "worker", audience: str = AUDIENCE, leaf: Leaf | None = None
    ) -> str:
        """Request an access token with the client-credentials grant."""
        body = {"grant_type": "client_credentials", "resource": f"urn:{audience}"}
        headers = {}
        if client == "worker":
            headers["Authorization"] = basic(client, f"{client}-secret")
        else:
            body |= {"client_id": client, "client_secret": f"{client}-secret"}
        context = ssl.create_default_context(cafile=self.trust)
        if leaf is not None:
            context.load_cert_chain(*leaf.write(self.folder, "client"))
        request = urllib.request.Request(f"{self.issuer}/token", urlencode(body).encode(), headers)
        with urllib.request.urlopen(request, context=context, timeout=START_SECONDS_MAX) as reply:
            return str(json.load(reply)["access_token"])


@pytest.fixture(scope="module")
def shared_idp(
    tmp_path_factory: pytest.TempPathFactory, authority: Authority
) -> Iterator[IdentityProvider]:
    """An identity provider that the tests of one module share."""
    provider = IdentityProvider(tmp_path_factory.mktemp("idp"), authority)
    provider.start()
    yield provider
    provider.stop()


@pytest.fixture
def idp(shared_idp: IdentityProvider) -> IdentityProvider:
    """The shared identity provider, restarted if an earlier test has stopped it."""
    if shared_idp.process.poll() is not None:
        shared_idp.start()
    return shared_idp


def basic(name: str, password: str) -> str:
    """Return the `Authorization` value for HTTP Basic authentication."""
    return f"Basic {base64.b64encode(f'{name}:{password}'.encode()).decode()}"


class Client:
    """A grpcio client of the test node, whose replies name the authenticated caller."""

    def __init__(self, address: str, authority: Authority | None, leaf: Leaf | None) -> None:
        if authority is None:
            options = [
                ("grpc.default_authority", "localhost"),
                ("grpc.use_local_subchannel_pool", 1),
            ]
            self.channel: Any = grpc.insecure_channel(address, options)
            return
        proof = (leaf.key_pem, leaf.chain_pem) if leaf else (None, None)
        credentials = grpc.ssl_channel_credentials(authority.certificate_pem, *proof)
        self.channel = grpc.secure_channel(address, credentials)

    async def caller(self, authorization: str = "", **headers: str) -> str:
        """Call the node, and return whom it authenticated and which headers it received.

        The reply has the caller's name, kind and method of authentication, then the header names.
        """
        reply: bytes = await trio.to_thread.run_sync(
            lambda: self.channel.unary_unary(f"/{METHOD}")(
                b"",
                metadata=_metadata(authorization, headers),
                timeout=START_SECONDS_MAX,
                wait_for_ready=True,
            )
        )
        return reply.decode()

    async def refusal(self, authorization: str = "", **headers: str) -> tuple[str, str]:
        """Make a call that must fail, and return the name and the message of its status."""
        with pytest.raises(grpc.RpcError) as raised:
            await self.caller(authorization, **headers)
        return raised.value.code().name, raised.value.details() or ""

    def watch(self, authorization: str) -> tuple[str, str]:
        """Hold a stream open until the server ends it, and return its status name and message."""
        stream = self.channel.unary_stream(f"/{WATCH}")(
            b"", metadata=_metadata(authorization, {}), timeout=START_SECONDS_MAX
        )
        with contextlib.suppress(grpc.RpcError):
            list(stream)
        return stream.code().name, stream.details()


def _metadata(authorization: str, headers: dict[str, str]) -> list[tuple[str, str]]:
    found = [(name.replace("_", "-"), value) for name, value in headers.items()]
    return [("authorization", authorization), *found] if authorization else found


@dataclass
class Dial:
    """Creates gRPC clients of the test node, and keeps them so that `edge` can close them."""

    address: str
    authority: Authority | None
    clients: list[Client] = field(default_factory=list)

    def __call__(self, leaf: Leaf | None = None) -> Client:
        self.clients.append(Client(self.address, self.authority, leaf))
        return self.clients[-1]


@asynccontextmanager
async def edge(
    authentication: Authentication,
    authority: Authority | None = None,
    address: str = "127.0.0.1:0",
) -> AsyncIterator[Dial]:
    """Open a gRPC node behind this authentication interceptor, and yield a client factory."""
    tls = None
    if authority is not None:
        trust = (authority.certificate_pem,)
        tls = config(authority.issue(LOOPBACK), trust=trust, client_auth="optional")

    async def reply(call: Call) -> bytes:
        caller = call.caller
        headers = sorted(call.metadata.keys() - {"user-agent"})
        return " ".join([caller.name, caller.kind, caller.proof, *headers]).encode()

    async def place(message: zt.Message) -> bytes:
        call = Call(METHOD, message.payload, message.metadata, message.peer)
        return await authentication(call, reply)

    async def wait(call: Call) -> bytes:
        await trio.sleep_forever()

    async def watch(stream: zt.Stream) -> None:
        await authentication(
            Call(WATCH, b"", dict(stream.metadata), stream.peer, stream=stream), wait
        )

    async with zt.open_node(
        address, cluster="edge", node_id="edge", tls=tls, protocols=("zt/1", "grpc")
    ) as node:
        node.handle(METHOD, place)
        node.handle_stream(WATCH, watch)
        dial = Dial(node.address, authority)
        try:
            yield dial
        finally:
            for client in dial.clients:
                client.channel.close()
