"""Runs real Zeebe client libraries through an edge.

Each client requests its own token from an identity provider. Edge, broker and provider use TLS.
"""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeAlias

import trio
from cryptography import x509
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, pkcs12

from tests.support import roles
from tests.support.edge_identities import AUDIENCE, IdentityProvider
from tests.support.edges import JobBroker
from tests.support.tls import LOOPBACK, config
from tests.support.tools import ROOT, built
from ztransport.edge import Access, Rule, open_edge, zeebe
from ztransport.edge.authentication import Authentication
from ztransport.edge.tokens import Tokens

PROCESS = ROOT / "tests/interop/peers/edge_clients/order.bpmn"
SESSION_SECONDS_MAX = 50
STORE_PASSWORD = "changeit"

STEPS = {
    "topology": zeebe.GATEWAY_VERSION,
    "health": "SERVING",
    "deploy": "order",
    "create": "order",
    "unknown process": "NOT_FOUND",
    "publish": "published",
    "publish again": "ALREADY_EXISTS",
    "polling worker": "completed",
    "job stream": "completed",
}
"""The steps of a client's session, and the result that its program must print for each."""


EdgeOpener: TypeAlias = Callable[[IdentityProvider], AbstractAsyncContextManager[tuple[str, Any]]]
"""Opens an edge for one client, and yields the edge's address and the broker behind it."""


@dataclass(frozen=True)
class Client:
    """A real Zeebe client library, and the command that runs its session program."""

    command: tuple[str, ...]
    name: str = "deployer"
    """The client's OAuth client id at the identity provider."""
    cannot: tuple[str, ...] = ("health",)
    """The steps that this library has no API for."""


JAVA = ("java", "-XX:TieredStopAtLevel=1", "-cp", "target/classes:{jars}", "Session")
CLIENTS = {
    "pyzeebe": Client((".venv/bin/python", "session.py"), "worker", ()),
    "zeebe-java": Client(JAVA),
    "camunda-java": Client(JAVA),
    "camunda-node": Client(("node", "session.js")),
    "zbctl": Client((sys.executable, "session.py"), cannot=("health", "job stream")),
}


@dataclass(frozen=True)
class Outcome:
    """The result of one client's session."""

    steps: dict[str, str]
    """The result that the client printed for each step."""
    printed: str
    open_jobs: int
    """The number of jobs that were activated but not completed."""


@asynccontextmanager
async def secured_edge(idp: IdentityProvider) -> AsyncIterator[tuple[str, Any]]:
    """Open a TLS edge that requires the provider's tokens. Yield its address and its job broker."""
    authority = idp.authority
    tls = config(authority.issue(LOOPBACK), trust=(authority.certificate_pem,))
    authentication = Authentication([Tokens(idp.issuer, AUDIENCE, trust=idp.trust)])
    # Without the provider's keys the edge starts as NOT_SERVING, which a quick client would see.
    await authentication.check()
    async with roles.broker(tls=tls) as broker:
        jobs = JobBroker(broker.node)
        async with open_edge(
            roles.LOOPBACK,
            brokers=[broker.node.address],
            cluster=roles.CLUSTER,
            node_id="edge",
            tls=tls,
            authentication=authentication,
            access=Access((Rule(callers=("worker", "deployer"), calls=("*",)),)),
        ) as edge:
            yield edge.node.address.replace("127.0.0.1", "localhost"), jobs


def settings(address: str, idp: IdentityProvider, name: str, folder: Path) -> dict[str, str]:
    """Return the environment that points each client at the edge and the token endpoint."""
    trust, token_url = str(idp.trust), f"{idp.issuer}/token"
    return {
        "ZEEBE_ADDRESS": address,  # read by pyzeebe and zbctl
        "ZEEBE_GRPC_ADDRESS": f"grpcs://{address}",  # read by the Java and Node.js clients
        "ZEEBE_PREFER_REST": "false",
        "ZEEBE_CLIENT_ID": name,
        "ZEEBE_CLIENT_SECRET": f"{name}-secret",
        "ZEEBE_TOKEN_AUDIENCE": AUDIENCE,
        "ZEEBE_AUTHORIZATION_SERVER_URL": token_url,
        "CAMUNDA_OAUTH_URL": token_url,  # read by the Node.js client
        "ZEEBE_CLIENT_CONFIG_PATH": str(folder / "tokens"),  # token cache of Java and zbctl
        "CAMUNDA_TOKEN_DISK_CACHE_DISABLE": "true",  # read by the Node.js client
        # One CA has issued the certificates of both the edge and the identity provider.
        "ZEEBE_CA_CERTIFICATE_PATH": trust,  # read by the Java clients and zbctl
        "CAMUNDA_CUSTOM_ROOT_CERT_PATH": trust,  # read by the Node.js client
        "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH": trust,  # read by pyzeebe
        "REQUESTS_CA_BUNDLE": trust,  # read by pyzeebe
        "SSL_CERT_FILE": trust,  # read by zbctl
        "JDK_JAVA_OPTIONS": f"-Djavax.net.ssl.trustStore={_trust_store(idp, folder)}"
        f" -Djavax.net.ssl.trustStorePassword={STORE_PASSWORD}",
    }


def _trust_store(idp: IdentityProvider, folder: Path) -> Path:
    """Write the CA certificate into a PKCS#12 trust store for Java."""
    certificate = x509.load_pem_x509_certificate(idp.authority.certificate_pem)
    store = pkcs12.serialize_java_truststore(
        [pkcs12.PKCS12Certificate(certificate, b"authority")],
        BestAvailableEncryption(STORE_PASSWORD.encode()),
    )
    (folder / "trust.p12").write_bytes(store)
    return folder / "trust.p12"


async def session(
    name: str, idp: IdentityProvider, folder: Path, opened: EdgeOpener | None = None
) -> Outcome:
    """Run one client's session program against a new edge, and collect its results."""
    client, home = CLIENTS[name], built(name)
    jars = home / "jars"
    known = {"jars": jars.read_text().strip() if jars.exists() else ""}
    log = folder / f"{name}.log"
    async with (opened or secured_edge)(idp) as (address, broker):
        with log.open("w") as output, trio.move_on_after(SESSION_SECONDS_MAX):
            await trio.run_process(
                [*(part.format(**known) for part in client.command), str(PROCESS)],
                cwd=home,
                env={**os.environ, **settings(address, idp, client.name, folder)},
                stdout=output,
                stderr=output,
                check=False,
            )
    lines = [line.partition(": ") for line in log.read_text().splitlines()]
    steps = {step: result for step, _, result in lines if step in STEPS}
    return Outcome(steps, log.read_text(), len(broker.active))


def expected(name: str) -> dict[str, str]:
    """Return the result that each step supported by this client must have."""
    return {step: end for step, end in STEPS.items() if step not in CLIENTS[name].cannot}
