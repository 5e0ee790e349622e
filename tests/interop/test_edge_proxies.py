"""Real proxies in front of the edge terminate TLS and forward their clients' certificates."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import trio

from tests.support.edge_identities import AUDIENCE, Client, IdentityProvider, edge, idp, shared_idp
from tests.support.edge_sessions import expected, session
from tests.support.edges import cluster
from tests.support.nginx import portable
from tests.support.tls import LOOPBACK
from ztransport.certs import Authority
from ztransport.edge import Access, Rule
from ztransport.edge.authentication import Authentication, Authenticator, Certificates, Proxy
from ztransport.edge.tokens import Tokens
from ztransport_bench import proxies

__all__ = ["idp", "shared_idp"]

TOOLS, MISSING = proxies.found()
DOCUMENTED = Path(__file__).parents[2] / "docs/proxies"
NGINX = """\
daemon off; pid nginx.pid; error_log stderr; worker_processes 1; events {{ }}
http {{
  access_log off;
  client_body_temp_path b; proxy_temp_path p;
  ssl_certificate {chain}; ssl_certificate_key {key};
  ssl_client_certificate {ca}; ssl_verify_client optional;
  server {{
    listen 127.0.0.1:{port} ssl; http2 on;
    location / {{
      grpc_pass grpc://{edge};
      grpc_set_header X-Client-Cert $ssl_client_escaped_cert;
    }}
  }}
}}
"""


def nginx(folder: Path, facts: dict[str, str]) -> list[str]:
    (folder / "nginx.conf").write_text(portable(NGINX.format_map(facts), TOOLS["nginx"]))
    return ["-p", str(folder), "-c", "nginx.conf", "-e", "stderr"]


def envoy(folder: Path, facts: dict[str, str]) -> list[str]:
    types = "type.googleapis.com/envoy.extensions"
    host, port = facts["edge"].split(":")

    def at(host: str, port: str) -> dict[str, object]:
        return {"socket_address": {"address": host, "port_value": int(port)}}

    chain, key, authority = ({"filename": facts[name]} for name in ("chain", "key", "ca"))
    tls = {
        "@type": f"{types}.transport_sockets.tls.v3.DownstreamTlsContext",
        "common_tls_context": {
            "alpn_protocols": ["h2"],
            "tls_certificates": [{"certificate_chain": chain, "private_key": key}],
            "validation_context": {"trusted_ca": authority},
        },
    }
    route = {"match": {"prefix": "/"}, "route": {"cluster": "edge"}}
    manager = {
        "@type": f"{types}.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": "edge",
        "forward_client_cert_details": "SANITIZE_SET",
        "set_current_client_cert_details": {"cert": True, "subject": True, "uri": True},
        "route_config": {"virtual_hosts": [{"name": "a", "domains": ["*"], "routes": [route]}]},
        "http_filters": [
            {
                "name": "router",
                "typed_config": {"@type": f"{types}.filters.http.router.v3.Router"},
            }
        ],
    }
    listener = {
        "address": at("127.0.0.1", facts["port"]),
        "filter_chains": [
            {
                "transport_socket": {"name": "tls", "typed_config": tls},
                "filters": [{"name": "http", "typed_config": manager}],
            }
        ],
    }
    http2 = {
        "@type": f"{types}.upstreams.http.v3.HttpProtocolOptions",
        "explicit_http_config": {"http2_protocol_options": {}},
    }
    cluster = {
        "name": "edge",
        "typed_extension_protocol_options": {
            f"{types[20:]}.upstreams.http.v3.HttpProtocolOptions": http2
        },
        "load_assignment": {
            "cluster_name": "edge",
            "endpoints": [{"lb_endpoints": [{"endpoint": {"address": at(host, port)}}]}],
        },
    }
    resources = {"static_resources": {"listeners": [listener], "clusters": [cluster]}}
    (folder / "envoy.json").write_text(json.dumps(resources))
    return ["-c", str(folder / "envoy.json"), "--use-dynamic-base-id", "-l", "warning"]


def documented(name: str, folder: Path, facts: dict[str, str]) -> list[str]:
    """Write a proxy's configuration from docs/proxies, with this test's addresses and files."""
    file = {"nginx": "nginx.conf", "envoy": "envoy.yaml"}[name]
    host, port = facts["edge"].split(":")
    login = facts["issuer"].removeprefix("https://localhost:")
    text = (DOCUMENTED / file).read_text()
    for shown, own in {
        "listen 443 ssl": f"listen 127.0.0.1:{facts['port']} ssl",
        "0.0.0.0, port_value: 443": f"127.0.0.1, port_value: {facts['port']}",
        "edge.internal:26500": facts["edge"],
        "edge.internal, port_value: 26500": f"{host}, port_value: {port}",
        "login.example, port_value: 443": f"127.0.0.1, port_value: {login}",
        "https://login.example": facts["issuer"],
        "login.example": "localhost",
        "audiences: [zeebe-api]": f"audiences: [{AUDIENCE}]",
        "/etc/edge/chain.pem": facts["chain"],
        "/etc/edge/key.pem": facts["key"],
        "/etc/ssl/certs/ca-certificates.crt": facts["ca"],
    }.items():
        text = text.replace(shown, own)
    (folder / file).write_text(portable(text, TOOLS[name]) if name == "nginx" else text)
    if name == "nginx":
        return ["-p", str(folder), "-c", file, "-e", "stderr", "-g", "daemon off; pid nginx.pid;"]
    return ["-c", str(folder / file), "--use-dynamic-base-id", "-l", "warning"]


@contextmanager
def running(
    name: str, folder: Path, authority: Authority, address: str, issuer: str = ""
) -> Iterator[str]:
    """Run a proxy in front of the edge at ``address``, and yield the proxy's address.

    With an ``issuer``, it uses the documented configuration.
    """
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = str(free.getsockname()[1])
    chain, key = authority.issue(LOOPBACK).write(folder, "proxy")
    (folder / "ca.pem").write_bytes(authority.certificate_pem)
    facts = {"chain": str(chain), "key": str(key), "ca": str(folder / "ca.pem")}
    facts |= {"port": port, "edge": address, "issuer": issuer}
    if issuer:
        arguments = documented(name, folder, facts)
    else:
        arguments = {"nginx": nginx, "envoy": envoy}[name](folder, facts)
    with (folder / "log").open("w") as log:
        process = subprocess.Popen([TOOLS[name].path, *arguments], stderr=log, stdout=log)
    try:
        yield f"localhost:{port}"
    finally:
        process.terminate()
        process.wait()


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
    async with edge(show_headers) as dial:
        with running(name, tmp_path, authority, dial.address, idp.issuer) as address:
            client = Client(address, authority, None)
            seen = await client.caller(f"Bearer {idp.token()}", other="passed!", **forged)
            client.channel.close()
    assert ("passed!" in seen, "forged!" in seen) == (True, False)
