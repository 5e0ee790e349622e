"""Compares the CPU per call of the edge and Envoy. Both check a JWT and a rule, and log the call.

Envoy has jwt_authn with its cache, RBAC on the token's client and the path, and a buffered JSON
access log. The edge writes two signed audit lines, and parses Zeebe's requests and replies. Load
and core placement are those of the module `costs`.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from joserfc import jwt
from joserfc.jwk import RSAKey

from comparisons import h2load
from tests.stress.edge_upstream import costs
from tests.stress.edge_upstream.costs import METHOD, OTHER, RULES, Contender
from tests.stress.edge_upstream.stage import Stage, wait_for_port
from tests.support.addresses import free_port
from tests.support.checks import Checks
from tests.support.tiers import Scale
from ztransport.edge.audit._signed_log import VerifierKey, verify
from ztransport_bench.proxies import envoy

ROUNDS = 6
ISSUER, AUDIENCE = "https://login.example", "zeebe-api"
JWT = "envoy.filters.http.jwt_authn"
LOGGED = {
    "time": "%START_TIME%",
    "actor": f"%DYNAMIC_METADATA({JWT}:claims:client_id)%",
    "subject": f"%DYNAMIC_METADATA({JWT}:claims:sub)%",
    "operation": "%REQ(:PATH)%",
    "status": "%GRPC_STATUS%",
    "upstream": "%UPSTREAM_HOST%",
    "peer": "%DOWNSTREAM_REMOTE_ADDRESS%",
}


def _typed(kind: str, **fields: object) -> dict:
    return {"@type": f"type.googleapis.com/envoy.extensions.{kind}", **fields}


def _extension(name: str, kind: str, **fields: object) -> dict:
    return {"name": name, "typed_config": _typed(kind, **fields)}


def _socket(address: str) -> dict:
    host, _, port = address.rpartition(":")
    return {"socket_address": {"address": host, "port_value": int(port)}}


def _filters() -> list[dict]:
    provider = {"issuer": ISSUER, "audiences": [AUDIENCE], "local_jwks": {"filename": "jwks.json"}}
    provider |= {"jwt_cache_config": {}, "payload_in_metadata": "claims"}
    provider["claim_to_headers"] = [{"header_name": "caller", "claim_name": "client_id"}]
    required = {"match": {"prefix": "/"}, "requires": {"provider_name": "login"}}
    client = {"filter": JWT, "path": [{"key": "claims"}, {"key": "client_id"}]}
    client["value"] = {"string_match": {"exact": "deployer"}}
    paths = [{"url_path": {"path": {"exact": f"/{one}"}}} for one in (METHOD, OTHER)]
    policy = {"permissions": paths}
    policy["principals"] = [{"sourced_metadata": {"metadata_matcher": client}}]
    tokens = {"providers": {"login": provider}, "rules": [required]}
    return [
        _extension(JWT, "filters.http.jwt_authn.v3.JwtAuthentication", **tokens),
        _extension("rbac", "filters.http.rbac.v3.RBAC", rules={"policies": {"deployer": policy}}),
        _extension("router", "filters.http.router.v3.Router"),
    ]


def _listener(stage: Stage, address: str) -> dict:
    route = {"match": {"prefix": "/"}, "route": {"cluster": "behind"}}
    log = {"path": "access.log", "log_format": {"json_format": LOGGED}}
    manager = _extension(
        "manager",
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="edge",
        generate_request_id=False,
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        access_log=[_extension("log", "access_loggers.file.v3.FileAccessLog", **log)],
        http_filters=_filters(),
    )
    files = {"certificate_chain": stage.chain, "private_key": stage.key}
    context = {
        "alpn_protocols": ["h2"],
        "tls_params": {"tls_minimum_protocol_version": "TLSv1_3"},
        "tls_certificates": [{name: {"filename": str(path)} for name, path in files.items()}],
    }
    kind = "transport_sockets.tls.v3.DownstreamTlsContext"
    tls = _extension("envoy.transport_sockets.tls", kind, common_tls_context=context)
    chain = {"filters": [manager], "transport_socket": tls}
    return {"address": _socket(address), "filter_chains": [chain]}


def _envoy(stage: Stage, upstream: str) -> Contender:
    address, kind = f"127.0.0.1:{(port := free_port())}", "upstreams.http.v3.HttpProtocolOptions"
    http2 = _typed(kind, explicit_http_config={"http2_protocol_options": {}})
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": _socket(upstream)}}]}]
    cluster = {
        "name": "behind",
        "typed_extension_protocol_options": {f"envoy.extensions.{kind}": http2},
        "load_assignment": {"cluster_name": "behind", "endpoints": endpoints},
    }
    resources = {"listeners": [_listener(stage, address)], "clusters": [cluster]}
    (stage.folder / "envoy.json").write_text(json.dumps({"static_resources": resources}))
    options = "-c", "envoy.json", "--concurrency", 1, "--disable-hot-restart", "-l", "warning"
    process = stage.start("envoy", envoy.find().path, *options)
    wait_for_port(port, process)
    return Contender("Envoy", process.pid, address)


def _edge(stage: Stage, name: str, upstream: str, method: str, *more: str) -> Contender:
    provider = f"--issuer={ISSUER}", f"--audience={AUDIENCE}", "--jwks-url=file:jwks.json"
    options = *stage.tls, f"--upstream={upstream}", "--dial=plaintext", *provider, *more
    process, edge = stage.edge(*options, rules=RULES)
    return Contender(name, process.pid, edge["address"], method)


def _audit(name: str) -> tuple[str, str]:
    return f"--audit=audit-{name}", "--audit-key=audit.key"


def _token(folder: Path) -> str:
    key = RSAKey.generate_key(2048, {"kid": "1", "alg": "RS256"})
    (folder / "jwks.json").write_text(json.dumps({"keys": [key.as_dict(private=False)]}))
    claims = {"iss": ISSUER, "aud": AUDIENCE, "sub": "deployer", "client_id": "deployer"}
    header = {"alg": "RS256", "typ": "at+jwt", "kid": "1"}
    return "Bearer " + jwt.encode(header, claims | {"exp": int(time.time()) + 3_600}, key)


@contextmanager
def _servers(folder: Path) -> Iterator[dict[h2load.Cell, h2load.Load]]:
    with costs.staged(folder) as (stage, core):
        token = _token(stage.folder)
        stage.run("audit", "key", "audit.key")
        upstream = costs.upstream(stage)
        unary = f"--unary={OTHER}", *_audit("unary")
        contenders = [
            _envoy(stage, upstream),
            _edge(stage, "edge, Zeebe", upstream, METHOD, *_audit("zeebe")),
            _edge(stage, "edge, another service", upstream, OTHER, *_audit("other")),
            _edge(stage, "edge, another service, `--unary`", upstream, OTHER, *unary),
            _edge(stage, "edge, Zeebe, no audit log", upstream, METHOD),
        ]
        yield costs.loads(contenders, token, core)


def run(folder: Path, scale: Scale, checks: Checks) -> None:
    """Measure Envoy and the edge, the latter with Zeebe's method and another; report the table."""
    harness = costs.harness_in(folder)
    harness.rounds = scale(1, ROUNDS)
    harness.seconds = scale(0.1, h2load.SECONDS)
    harness.compare(lambda: _servers(folder))
    # The comparison is fair only if both have really logged every measured call.
    proxied, *audited, _ = (sum(one.count for one in cell) for cell in harness.samples.values())
    logged = sum(log.read_bytes().count(b"deployer") for log in folder.glob("*/access.log"))
    logs = folder.glob("*/audit-*")
    signed = sum(verify(log, VerifierKey.load(log.with_name("audit.key"))).signed for log in logs)
    assert logged >= proxied
    assert signed >= 2 * sum(audited)
    if scale.is_full:
        costs.report(harness, "envoy", envoy.find().version, checks)
