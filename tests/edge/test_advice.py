"""An operator who does what the edge's log says serves the old clients and the new."""

import json
import re
import shlex
import time
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest
import trio
from joserfc import jwt
from joserfc.jwk import ECKey

from tests.support.edges import in_thread
from tests.support.tls import LOOPBACK
from tests.support.upstreams import Upstream, edge, upstream
from ztransport import certs
from ztransport.cli._edge_callers import CALLERS, authentication_of
from ztransport.cli._edge_upstream import UPSTREAM, upstream_arguments
from ztransport.cli._node import node_arguments, node_table
from ztransport.cli._settings import Settings

__all__ = ["upstream"]

TABLE = [*CALLERS, *UPSTREAM, *node_table("edge")]
KEYS = {
    name: ECKey.generate_key(curve, {"kid": name})
    for name, curve in {"ES256": "P-256", "ES384": "P-384"}.items()
}
PROVIDER = "--issuer login --jwks-url file:jwks.json --audience orders"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    keys = [key.as_dict(private=False) for key in KEYS.values()]
    Path("jwks.json").write_text(json.dumps({"keys": keys}))


def settings_of(command):
    words = shlex.split(command)
    options = {}
    for flag, value in zip(words[::2], words[1::2], strict=True):
        setting = next(one for one in TABLE if one.flag == flag)
        given = [*options.get(setting.name, ()), value]
        options[setting.name] = given if setting.many else value
    return Settings(TABLE, options)


def advice(text, flag):
    """Return the options that a message spells out, which begin with `flag`."""
    return re.search(rf"{flag} \S+(?: --\S+ \S+)+", text)[0].removesuffix(".")


def token(alg="ES256", typ="at+jwt", **claims):
    claims |= {"iss": "login", "aud": "orders", "exp": int(time.time()) + 600}
    header = {"alg": alg, "typ": typ, "kid": alg}
    return "authorization", "Bearer " + jwt.encode(header, claims, KEYS[alg], [alg])


@asynccontextmanager
async def started(upstream, command):
    """Yield a function that calls the edge, and returns the caller that the upstream saw."""

    async def caller(header):
        call = client.channel.unary_unary("/shop.Orders/Place").future(b"", 30, [header])
        is_served = await in_thread(call.code) == grpc.StatusCode.OK
        return dict(upstream.calls[-1][1]).get("caller") if is_served else None

    authentication, _ = authentication_of(settings_of(command))
    async with edge(upstream.address, authentication=authentication) as (_, client):
        yield caller


@pytest.mark.parametrize(
    ("line", "flag", "in_force", "new"),
    [
        ("refused a call", "--token-algorithm", "", {"alg": "ES384", "sub": "new"}),
        ("the key 'ES384'", "--token-algorithm", "", {"alg": "ES384", "sub": "new"}),
        ("refused a call", "--token-type", "", {"typ": "JWT", "sub": "new"}),
        ("refused a call", "--name-claim", "", {"CLAIM": "new"}),
        ("refused a call", "--name-claim", "--name-claim own", {"CLAIM": "new"}),
    ],
)
async def test_the_advice_for_a_new_kind_of_token_keeps_the_old(
    upstream, line, flag, in_force, new, caplog
):
    tokens = token(client_id="old", own="old", CLAIM="renamed"), token(**new)
    async with started(upstream, f"{in_force} {PROVIDER}") as caller:
        assert [await caller(one) for one in tokens] == ["old", None]
    options = advice(next(text for text in caplog.messages if line in text), flag)
    async with started(upstream, f"{options} {PROVIDER}") as caller:
        assert [await caller(one) for one in tokens] == ["old", "new"]


async def test_advice_repeats_no_unusual_text_of_an_unverified_token(upstream, caplog):
    async with started(upstream, PROVIDER) as caller:
        assert await caller(token(typ="a --leeway 9d", sub="new")) is None
    assert advice(caplog.text, "--token-type") == "--token-type at+jwt --token-type TYP"


async def test_the_advice_for_a_moved_proxy_keeps_the_other_proxies(upstream, caplog):
    header = "x-identity", "worker"
    async with started(upstream, "--proxy 127.0.0.2 --proxy-identity x-identity") as caller:
        assert "worker" not in [await caller(header) for _ in range(3)]
    (line,) = (text for text in caplog.messages if "ignored the header x-identity" in text)
    options = advice(line, "--proxy")
    assert options == "--proxy 127.0.0.2 --proxy 127.0.0.1"
    async with started(upstream, f"{options} --proxy-identity x-identity") as caller:
        assert await caller(header) == "worker"


@pytest.mark.parametrize("trust", ["", "--trust ca.pem"])
async def test_the_advice_for_an_upstream_of_another_ca_keeps_the_first_upstream(trust, authority):
    async def problems(command):
        settings = settings_of(command)
        tls = upstream_arguments(settings, node_arguments(settings)["tls"], "tls")["upstream_tls"]
        async with edge(old.address, new.address, upstream_tls=tls) as (opened, _):
            return [one.get("down", "") for one in opened.upstreams()]

    other = certs.create_authority("other")
    await trio.Path("CA.pem").write_bytes(other.certificate_pem)
    await trio.Path("ca.pem").write_bytes(authority.certificate_pem)
    chain, key = authority.issue(LOOPBACK).write(Path(), "edge")
    listener = f"--certificate-chain {chain} --private-key {key} {trust}"
    old, new = (
        Upstream(ca.issue(LOOPBACK), authority.certificate_pem) for ca in (authority, other)
    )
    with old, new:
        first, second = await problems(listener)
        assert first == ""
        assert await problems(f"{listener} {advice(second, '--upstream-trust')}") == ["", ""]
