"""Real proxies in front of the edge terminate TLS and forward their clients' certificates."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import trio

from tests.support.edge_identities import AUDIENCE, Client, IdentityProvider, edge, idp, shared_idp
from tests.support.edge_proxies import MISSING, running
from tests.support.edge_sessions import expected, session
from tests.support.edges import cluster
from ztransport.certs import Authority
from ztransport.edge import Access, Rule
from ztransport.edge.authentication import Authentication, Authenticator, Certificates, Proxy
from ztransport.edge.tokens import Tokens

__all__ = ["idp", "shared_idp"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "header"), [("nginx", "x-client-cert"), ("envoy", "x-forwarded-client-cert")]
)
async def test_a_certificate_bound_token_works_through_a_proxy_only_with_its_certificate(
    name: str, header: str, idp: IdentityProvider, authority: Authority, tmp_path: Path
) -> None:
    """A client cannot supply the certificate by forging the proxy's header."""
    if name in MISSING:
        pytest.skip(MISSING[name])
    own, other = (authority.issue([f"spiffe://a/{one}"]) for one in "xy")
    token = f"Bearer {idp.token('bound', leaf=own)}"
    chain: list[Authenticator] = [
        Tokens(idp.issuer, "orders", trust=idp.trust),
        Certificates(),
    ]
    proxy = Proxy(peers=("127.0.0.1",), certificate_header=header)
    async with edge(Authentication(chain, proxies=[proxy])) as dial:
        with running(name, tmp_path, authority, dial.address) as address:
            clients = [Client(address, authority, leaf) for leaf in (own, other, None)]
            assert "bound client token" in await clients[0].caller(token)
            assert "spiffe://a/x client certificate" in await clients[0].caller()
            forged = {header.replace("-", "_"): "nonsense"}
            for client in clients[1:]:
                assert (await client.refusal(token, **forged))[0] == "UNAUTHENTICATED"
            assert "anonymous" in await clients[2].caller(**forged)
            for client in clients:
                client.channel.close()


def authentication_behind(name: str, idp: IdentityProvider) -> Authentication:
    """Return the edge's authentication: Envoy verifies tokens itself, nginx does not."""
    if name == "nginx":
        return Authentication([Tokens(idp.issuer, AUDIENCE, trust=idp.trust)])
    return Authentication([], proxies=[Proxy(peers=("127.0.0.1",), identity_header="x-identity")])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nginx", "envoy"])
async def test_documented_proxy_configurations_admit_pyzeebe_and_refuse_forged_identities(
    name: str, idp: IdentityProvider, authority: Authority, tmp_path: Path
) -> None:
    if name in MISSING:
        pytest.skip(MISSING[name])

    @asynccontextmanager
    async def opened(idp: IdentityProvider) -> AsyncIterator[tuple[str, Any]]:
        access = Access((Rule(callers=("worker",), calls=("*",)),))
        async with cluster(authentication=authentication_behind(name, idp), access=access) as (
            broker,
            edge,
            _,
        ):
            with running(name, tmp_path, authority, edge.node.address, idp.issuer) as address:
                client = Client(address, authority, None)
                method = client.channel.unary_unary("/gateway_protocol.Gateway/Topology")

                def refusal() -> str:
                    headers = (("x-identity", "worker"),)
                    with pytest.raises(grpc.RpcError) as raised:
                        method(b"", metadata=headers, timeout=20, wait_for_ready=True)
                    return str(raised.value.code().name)

                assert await trio.to_thread.run_sync(refusal) == "UNAUTHENTICATED"
                client.channel.close()
                yield address, broker

    found = await session("pyzeebe", idp, tmp_path, opened)
    assert found.steps == expected("pyzeebe"), found.printed


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nginx", "envoy"])
async def test_documented_proxy_configurations_strip_client_identity_headers(
    name, idp, authority, tmp_path
):
    if name in MISSING:
        pytest.skip(MISSING[name])

    async def show_headers(call, _):
        return repr(call.metadata).encode()

    forged = dict.fromkeys(("x_identity", "x_client_cert", "x_forwarded_client_cert"), "forged!")
    for suffix in ("tls_client_cert", "host", "proto", "port"):
        forged[f"x_forwarded_{suffix}"] = "forged!"
    async with edge(show_headers) as dial:
        with running(name, tmp_path, authority, dial.address, idp.issuer) as address:
            client = Client(address, authority, None)
            seen = await client.caller(f"Bearer {idp.token()}", other="passed!", **forged)
            client.channel.close()
    assert ("passed!" in seen, "forged!" in seen) == (True, False)
