"""Runs a real nginx or Envoy in front of an edge."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.addresses import free_port
from tests.support.edge_identities import AUDIENCE
from tests.support.nginx import portable
from tests.support.tls import LOOPBACK
from ztransport.certs import Authority
from ztransport_bench import proxies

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
    port = str(free_port())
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
