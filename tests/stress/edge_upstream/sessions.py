"""Runs real Zeebe clients, which fetch tokens and complete jobs, through an edge to a gateway."""

from __future__ import annotations

import json
import time
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest
import trio

from tests.stress.edge_upstream.stage import Stage, wait_for_port
from tests.support import edge_sessions
from tests.support.addresses import free_port
from tests.support.edges import ZeebeClient
from tests.support.tools import built

RULES = """
[[allow]]
callers = ["worker", "deployer"]
calls = ["ActivateJobs", "StreamActivatedJobs", "CompleteJob", "FailJob"]
resources = ["pay", "pack"]
unknown_jobs = true

[[allow]]
callers = ["worker", "deployer"]
calls = ["Topology", "Deploy*", "Create*", "PublishMessage"]
"""

KEYCLOAK_SECONDS_MAX = 240


def _session(stage: Stage, name: str, address: str, token_url: str) -> str:
    """Run a client's session. Return a description of what failed, or an empty string."""
    issuer = token_url.removesuffix("/token")
    provider = SimpleNamespace(issuer=issuer, trust=stage.trust, authority=stage.authority)
    opened = nullcontext((address.replace("127.0.0.1", "localhost"), SimpleNamespace(active=())))
    found = trio.run(edge_sessions.session, name, provider, stage.folder, lambda _: opened)
    if found.steps != edge_sessions.expected(name):
        return found.printed or "it printed nothing"
    calls = stage.gateway_calls()
    activated, completed = (
        {key for call, key in calls if call == wanted} for wanted in ("activated", "CompleteJob")
    )
    return "" if activated == completed and completed else f"{activated=}, {completed=}"


def with_token_endpoint(name: str, folder: Path) -> str:
    with Stage(folder) as stage:
        _, upstream = stage.gateway()
        _, edge = stage.secured_edge(upstream, rules=RULES)
        token_url = edge["token_url"].replace("127.0.0.1", "localhost")
        return _session(stage, name, edge["address"], token_url)


def with_keycloak(folder: Path) -> str:
    """Run pyzeebe with tokens from a default Keycloak realm, and the edge options of the guide."""
    with Stage(folder) as stage:
        issuer = _start_keycloak(stage)
        token_url = f"{issuer}/protocol/openid-connect/token"
        _, upstream = stage.gateway()
        recipe = "--issuer", issuer, "--audience=account", "--required-claim=typ=Bearer"
        options = f"--upstream={upstream}", "--dial=plaintext", f"--issuer-trust={stage.trust}"
        _, edge = stage.edge(*stage.tls, *recipe, *options, rules=RULES)
        return _session(stage, "pyzeebe", edge["address"], token_url) or _id_token_problem(
            stage, edge["address"], token_url
        )


def _start_keycloak(stage: Stage) -> str:
    home, port = built("keycloak") / "home", free_port()
    client = {"clientId": "worker", "secret": "worker-secret", "serviceAccountsEnabled": True}
    (home / "data/import").mkdir(parents=True, exist_ok=True)
    realm = {"realm": "shop", "enabled": True, "clients": [client]}
    (home / "data/import/shop-realm.json").write_text(json.dumps(realm))
    process = stage.start(
        "keycloak",
        *("sh", home / "bin/kc.sh", "start", "--optimized", "--import-realm", "--cache=local"),
        *("--http-host=127.0.0.1", f"--https-port={port}", f"--hostname=https://localhost:{port}"),
        *(f"--https-certificate-file={stage.chain}", f"--https-certificate-key-file={stage.key}"),
        f"--db-url=jdbc:h2:file:{stage.folder}/keycloak;NON_KEYWORDS=VALUE",
        JAVA_OPTS_APPEND="-XX:TieredStopAtLevel=1",
    )
    wait_for_port(port, process, KEYCLOAK_SECONDS_MAX)
    issuer = f"https://localhost:{port}/realms/shop"
    for _ in range(KEYCLOAK_SECONDS_MAX):  # Keycloak listens before it can issue tokens
        try:
            stage.authorization(f"{issuer}/protocol/openid-connect/token", "worker")
        except OSError:
            time.sleep(1)
        else:
            return issuer
    pytest.fail((stage.folder / "keycloak.log").read_text())


def _id_token_problem(stage: Stage, address: str, token_url: str) -> str:
    client = {"client_id": "worker", "client_secret": "worker-secret"}
    token = stage.post(token_url, grant_type="client_credentials", scope="openid", **client)
    caller = ZeebeClient(address, grpc.ssl_channel_credentials(stage.authority.certificate_pem))
    with caller.channel:
        code, _ = caller.refused(
            "Topology", metadata=[("authorization", f"Bearer {token['id_token']}")]
        )
    return "" if code == grpc.StatusCode.UNAUTHENTICATED else f"an ID token got {code}"
