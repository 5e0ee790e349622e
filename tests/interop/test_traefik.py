"""Behind a real Traefik with the manual's sample, no client can choose its name."""

import subprocess
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest
import trio
import yaml

from tests.support.addresses import free_port
from tests.support.edge_identities import METHOD, edge
from tests.support.tools import built
from tests.support.waiting import HANG_SECONDS
from ztransport import certs
from ztransport.edge.authentication import Authentication, Certificates, Proxy

SAMPLES = Path(__file__).parents[2] / "docs/proxies"
HOST = "edge.example"
HEADER = "x-forwarded-tls-client-cert"
IDENTITY_HEADERS = ("x-identity", "x-client-cert", "x-forwarded-client-cert")


def configure(folder, upstream, changes):
    """Write the sample with usual changes, and return the address on which it listens."""
    text = (SAMPLES / "traefik-routes.yaml").read_text().replace("edge.internal:26500", upstream)
    routes = yaml.safe_load(text.replace("/etc/edge", str(folder)))
    text = (SAMPLES / "traefik.yaml").read_text()
    static = yaml.safe_load(text.replace("/etc/edge", str(folder)))
    entry = static["entryPoints"]["grpc"]
    routers = routes["http"]["routers"]
    entry["address"] = f"127.0.0.1:{free_port()}"
    if "trusted sender" in changes:
        entry["forwardedHeaders"] = {"trustedIPs": ["127.0.0.1/32"]}
    if "no host" in changes:
        routers["edge"]["rule"] = "PathPrefix(`/`)"
    if "second router" in changes:
        rule = f"Host(`{HOST}`) && Path(`/page`)"
        routers["page"] = {"rule": rule, "tls": {}, "service": "noop@internal"}
    if "optional" in changes:
        options = routes["tls"]["options"]["verified-clients"]
        options["clientAuth"]["clientAuthType"] = "VerifyClientCertIfGiven"
    (folder / "traefik-routes.yaml").write_text(yaml.safe_dump(routes))
    (folder / "traefik.yaml").write_text(yaml.safe_dump(static))
    return entry["address"]


@contextmanager
def traefik(folder):
    command = built("traefik") / "env/bin/traefik", f"--configFile={folder / 'traefik.yaml'}"
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(command, stdout=log, stderr=log)
    try:
        yield
    finally:
        process.kill()
        process.wait()


async def seen(address, authority, leaf, headers=()):
    """Return the caller and the headers that the edge saw, or else the call's status."""
    proof = (leaf.key_pem, leaf.chain_pem) if leaf else ()
    credentials = grpc.ssl_channel_credentials(authority.certificate_pem, *proof)
    options = [("grpc.ssl_target_name_override", HOST), ("grpc.use_local_subchannel_pool", 1)]
    with grpc.secure_channel(address, credentials, options) as channel:
        call = channel.unary_unary(f"/{METHOD}").future(b"", HANG_SECONDS, headers)
        code = await trio.to_thread.run_sync(call.code)
    return call.result().decode().split() if code == grpc.StatusCode.OK else [code.name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "worker"),
    [
        ((), "worker.example"),
        (("trusted sender",), "worker.example"),
        (("trusted sender", "optional"), "worker.example"),
        (("trusted sender", "no host"), "anonymous"),
        (("trusted sender", "second router"), "anonymous"),
    ],
    ids=str,
)
async def test_no_client_can_choose_its_name(changes, worker, authority, tmp_path):
    own = authority.issue([HOST])
    (tmp_path / "chain.pem").write_bytes(own.chain_pem)
    (tmp_path / "key.pem").write_bytes(own.key_pem)
    (tmp_path / "clients-ca.pem").write_bytes(authority.certificate_pem)
    honest = authority.issue(["worker.example"])
    self_made = certs.create_authority("own").issue(["admin.example"])
    body = "".join(self_made.chain_pem.decode().split("-----")[2].split())
    forged = [(name, body) for name in (HEADER, *IDENTITY_HEADERS)]
    proxy = Proxy(peers=["127.0.0.1"], certificate_header=HEADER)
    async with edge(Authentication([Certificates()], proxies=[proxy])) as dial:
        address = configure(tmp_path, dial.address, changes)
        with traefik(tmp_path):
            # Traefik listens before it has read its routes.
            while worker not in await seen(address, authority, honest):  # noqa: ASYNC110
                await trio.sleep(0.1)
            found = [
                await seen(address, authority, one, forged) for one in (honest, None, self_made)
            ]
    assert worker in found[0]
    assert {"admin.example", *IDENTITY_HEADERS}.isdisjoint(word for one in found for word in one)
