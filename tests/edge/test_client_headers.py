"""The headers that describe a client: only the edge and its trusted proxies set them."""

from dataclasses import replace

import pytest

from tests.support.edges import in_thread
from tests.support.upstreams import edge, upstream
from ztransport.edge.authentication import Authentication, Proxy

__all__ = ["upstream"]

NAMES = (
    "caller caller-origin forwarded x-forwarded-for x-forwarded-user x-forwarded-client-cert "
    "x-real-ip x-identity x-client-cert client-cert client-cert-chain x-forwarded-host "
    "x-forwarded-proto x-forwarded-port"
)
FORGED = dict.fromkeys(f"{NAMES} {NAMES.replace('-', '_')}".split(), "192.0.2.1")
ORDINARY = {"x-request-id": "7", "caller-hint": "a", "x_tenant": "b"}
DESCRIBED = {"x-forwarded-user": "ada", "x-forwarded-for": "192.0.2.7", "x-forwarded-level": "1"}


async def received(upstream, sent, **settings):
    async with edge(upstream.address, **settings) as (_, client):
        await in_thread(lambda: client.ask("Topology", metadata=[*sent.items()]))
    return {name: value for name, value in upstream.calls[-1][1] if name != "user-agent"}


def behind(peer, **headers):
    return Authentication([], proxies=[Proxy(peers=[peer], **headers)])


@pytest.mark.parametrize(
    "authentication", [None, Authentication([]), behind("192.0.2.9", identity_header="x-identity")]
)
async def test_a_client_cannot_describe_itself(upstream, authentication):
    found = await received(upstream, FORGED | ORDINARY, authentication=authentication)
    assert found == ORDINARY | {"x-forwarded-for": "127.0.0.1"}


async def test_a_trusted_proxy_reports_only_addresses(upstream):
    proxy = behind("127.0.0.1", address_header="x-forwarded-for")
    kept = {f"x-forwarded-{one}": "192.0.2.1" for one in ("for", "host", "proto", "port")}
    assert await received(upstream, FORGED, authentication=proxy) == kept


@pytest.mark.parametrize("peer", ["127.0.0.1", "192.0.2.9"])
async def test_the_configured_headers_of_a_proxy_cannot_be_imitated(upstream, peer):
    proxy = behind(peer, identity_header="x-user", address_header="x-from")
    sent = {"x-user": "ada", "x_user": "eve", "x-from": "192.0.2.7", "x_from": "192.0.2.1"}
    named = {"caller": "ada", "caller-origin": "proxy"}
    expected = named | dict.fromkeys(("x-from", "x-forwarded-for"), "192.0.2.7")
    found = await received(upstream, sent, authentication=proxy)
    assert found == (expected if peer == "127.0.0.1" else {})


async def test_a_programs_interceptor_sees_no_forged_header_and_may_set_one(upstream):
    async def describe(call, proceed):
        call.metadata["x-identity"] = b"%d" % len(call.metadata.keys() & FORGED)
        return await proceed(call)

    found = await received(upstream, FORGED, interceptors=[describe])
    assert found == {"x-identity": "1", "x-forwarded-for": "127.0.0.1"}


@pytest.mark.parametrize("sent", [{}, FORGED, FORGED | DESCRIBED])
async def test_a_programs_own_authentication_may_describe_the_client(upstream, sent):
    async def authenticate(call, proceed):
        described = {name: value.encode() for name, value in DESCRIBED.items()}
        return await proceed(replace(call, metadata=call.metadata | described))

    assert await received(upstream, sent, authentication=authenticate) == DESCRIBED


async def test_a_programs_own_authentication_may_read_and_confirm_a_clients_header(upstream):
    async def authenticate(call, proceed):
        call.metadata["x-forwarded-user"] = call.metadata["x-identity"]
        call.metadata["x-real-ip"] = bytes(call.metadata["x-real-ip"])
        return await proceed(call)

    sent = {"x-identity": "ada", "x-forwarded-user": "ada", "x-real-ip": "192.0.2.7"}
    found = await received(upstream, sent, authentication=authenticate)
    assert found == {"x-forwarded-user": "ada", "x-real-ip": "192.0.2.7"}
