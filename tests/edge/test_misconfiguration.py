"""The edge logs the refusals that only its operator can prevent, and warns of nothing else."""

import base64
import re
import time
from contextlib import asynccontextmanager

import grpc
import pytest
from joserfc.jwk import ECKey

import ztransport as zt
from tests.support import edges, roles
from tests.support.edge_identities import idp, shared_idp
from tests.support.edges import in_thread
from tests.support.tokens import forged, tokens
from tests.support.upstreams import edge, upstream
from ztransport import certs
from ztransport.edge import _misconfiguration
from ztransport.edge.authentication import Authentication, Certificates, Proxy

__all__ = ["idp", "shared_idp", "upstream"]

Code = grpc.StatusCode
PLACE = "shop.Orders/Place"
TRAEFIK = "x-forwarded-tls-client-cert"
SMALL = zt.Limits(message_bytes_max=65_536)


def logged(caplog):
    return [text for text in caplog.messages if text.startswith("refused a call")]


async def status(client, *metadata):
    call = client.channel.unary_unary(f"/{PLACE}").future(b"", 30, metadata)
    return await in_thread(call.code)


@pytest.mark.parametrize("unary", [(), PLACE])
@pytest.mark.parametrize(("interval", "lines"), [(3_600, 1), (0, 3)])
async def test_a_long_reply_is_logged_once_in_an_interval(
    upstream, unary, interval, lines, caplog, monkeypatch
):
    monkeypatch.setattr(_misconfiguration, "LOG_SECONDS", interval)
    upstream.methods["Place"] = lambda *_: iter([bytes(70_000)])
    async with edge(upstream.address, unary=unary, limits=SMALL) as (_, client):
        assert {await status(client) for _ in range(3)} == {Code.RESOURCE_EXHAUSTED}
    assert len(logged(caplog)) == lines
    assert re.search(f"{PLACE}.*70000 bytes.*--message-bytes-max", logged(caplog)[0])


async def test_long_trailers_are_not_blamed_on_the_limit_of_messages(upstream, caplog):
    def place(_, context):
        context.set_trailing_metadata([(f"key-{number}", "x" * 7_000) for number in range(10)])
        yield b""

    upstream.methods["Place"] = place
    async with edge(upstream.address) as (_, client):
        assert await status(client) == Code.RESOURCE_EXHAUSTED
    assert logged(caplog)[0].endswith("Make the headers or trailers smaller")


async def test_a_brokers_long_reply_is_logged(caplog):
    async with (
        roles.broker() as broker,
        edges.edge(broker.node.address, limits=SMALL) as (_, client),
    ):
        broker.node.handle(PLACE, lambda _: bytes(70_000))
        assert await status(client) == Code.RESOURCE_EXHAUSTED
    assert "--message-bytes-max" in logged(caplog)[0]


@pytest.mark.parametrize("code", [Code.RESOURCE_EXHAUSTED, Code.INTERNAL])
async def test_an_upstreams_own_status_is_not_logged_whatever_its_text(upstream, code, caplog):
    upstream.methods["Place"] = lambda _, context: context.abort(code, "exceeds message_bytes_max")
    async with edge(upstream.address) as (_, client):
        assert await status(client) == code
    assert not logged(caplog)


async def test_a_streaming_method_that_is_declared_unary_is_logged(upstream, caplog):
    upstream.methods["Place"] = lambda *_: iter([b"a", b"b"])
    async with edge(upstream.address, unary=PLACE) as (_, client):
        assert await status(client) == Code.INTERNAL
    assert "--unary" in logged(caplog)[0]


@pytest.mark.parametrize("count", [1, 2])
async def test_each_cause_of_refused_tokens_is_logged_without_the_token(
    upstream, idp, count, caplog
):
    authentication = Authentication([tokens(idp) for _ in range(count)])
    key = ECKey.import_key(idp.keys[0])
    now = int(time.time())
    changes = {"exp": now - 600}, {"nbf": now + 600}, {"client_id": None}
    async with edge(upstream.address, authentication=authentication) as (_, client):
        for header in [forged(idp, key, **claims) for claims in changes] * 2:
            assert await status(client, ("authorization", header)) != Code.OK
            assert header[-20:] not in caplog.text
    early, nameless = logged(caplog)
    assert "clock" in early
    assert "--name-claim" in nameless


@asynccontextmanager
async def behind_proxy(upstream, header):
    proxy = Proxy(peers=["127.0.0.1"], certificate_header=header, identity_header="x-identity")
    authentication = Authentication([Certificates()], proxies=[proxy])
    async with edge(upstream.address, authentication=authentication) as (_, client):
        yield client


def chain_of(name):
    pem = certs.create_authority("test").issue([name]).chain_pem.decode()
    bodies = re.findall("BEGIN CERTIFICATE-----(.*?)-----END", pem, re.DOTALL)
    return ",".join("".join(body.split()) for body in bodies)


async def test_the_first_certificate_of_traefiks_header_names_the_caller(upstream):
    async with behind_proxy(upstream, TRAEFIK) as client:
        chain = f"{chain_of('worker.example')},{chain_of('admin.example')}"
        assert await status(client, (TRAEFIK, chain)) == Code.OK
        assert await status(client, (TRAEFIK, f",{chain}")) == Code.UNAVAILABLE
    assert [dict(metadata)["caller"] for _, metadata in upstream.calls] == ["worker.example"]


async def test_traefiks_header_is_refused_if_it_arrives_twice(upstream):
    headers = [(TRAEFIK, chain_of(name)) for name in ("admin.example", "worker.example")]
    async with behind_proxy(upstream, TRAEFIK) as client:
        assert await status(client, *headers) == Code.UNAVAILABLE
    assert not upstream.calls


def changed_leaf(old, new):
    der = base64.b64decode(chain_of("worker.example").partition(",")[0])
    assert old in der
    return base64.b64encode(der.replace(old, new, 1)).decode()


SAN = b"\x06\x03\x55\x1d\x11"  # The object identifier of subject alternative names.


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x07"),
        (b"\x06\x03\x55\x1d\x25", SAN),
        (b"\x82\x0eworker.example", b"\xa3\x0e\x04\x0cworker.examp"),
    ],
    ids=["version", "repeated extension", "X.400 name"],
)
async def test_an_unreadable_forwarded_certificate_is_refused_in_one_line(
    upstream, old, new, caplog
):
    async with behind_proxy(upstream, TRAEFIK) as client:
        assert await status(client, (TRAEFIK, changed_leaf(old, new))) == Code.UNAVAILABLE
    assert "no certificate that can be read" in logged(caplog)[0]
    assert "Traceback" not in caplog.text


async def test_a_certificate_with_only_a_common_name_is_logged_once(upstream, caplog):
    header = TRAEFIK, changed_leaf(SAN, b"\x06\x03\x55\x1d\x7f")
    async with behind_proxy(upstream, TRAEFIK) as client:
        for _ in range(3):
            await status(client, header)
    assert caplog.text.count("the common name is not read") == 1


async def test_a_list_in_any_other_header_is_refused_and_logged(upstream, caplog):
    headers = ("x-client-cert", chain_of("worker.example")), ("x-identity", "admin,worker")
    async with behind_proxy(upstream, "x-client-cert") as client:
        assert {await status(client, header) for header in headers * 2} == {Code.UNAVAILABLE}
    certificate, name = logged(caplog)
    assert "--proxy-certificate" in certificate
    assert "--proxy-identity" in name
    assert not upstream.calls


def server_only(**settings):
    leaf = certs.create_authority("test").issue(["127.0.0.1"], usages=["server"])
    return zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem, **settings)


@pytest.mark.parametrize("dials_tls", [False, True])
async def test_a_certificate_for_servers_is_warned_of_only_if_it_dials(upstream, dials_tls, caplog):
    tls = server_only()
    async with edge(upstream.address, tls=tls, upstream_tls=tls if dials_tls else None):
        assert ("not fit to dial" in caplog.text) == dials_tls


@pytest.mark.parametrize("dial", ["plaintext", "tls"])
def test_a_node_that_dials_plaintext_needs_no_client_certificate(dial, caplog):
    server_only(dial=dial).load()
    assert ("not fit to dial" in caplog.text) == (dial == "tls")


@pytest.mark.parametrize(("default", "dial"), [("tls", "plaintext"), ("plaintext", "tls")])
async def test_the_warning_follows_a_nodes_own_way_to_dial(default, dial, caplog):
    tls = server_only(dial=default)
    async with zt.open_node(None, cluster="test", node_id="edge", tls=tls, dial=dial):
        assert ("not fit to dial" in caplog.text) == (dial == "tls")
