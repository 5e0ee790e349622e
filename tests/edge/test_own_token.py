"""Health and logs show when the edge's own token for its upstreams stops working."""

import base64
import json
import time

import grpc
import pytest

from tests.support.audit import folder, key, lines_of, opened
from tests.support.edges import in_thread
from tests.support.upstreams import edge, upstream
from ztransport.edge import _own_token, _watched

__all__ = ["folder", "key", "upstream"]


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    for name in ("LOOK_SECONDS", "WRITTEN_SECONDS"):
        monkeypatch.setattr(_watched, name, 0.0)


def refuse(_, context):
    context.abort(grpc.StatusCode.UNAUTHENTICATED, "expired")


def jwt(seconds):
    claims = base64.urlsafe_b64encode(json.dumps({"exp": time.time() + seconds}).encode())
    return f"e30.{claims.decode().rstrip('=')}.c2ln"


async def test_an_expired_upstream_token_makes_the_edge_unhealthy_without_any_call(
    upstream, tmp_path, caplog
):
    (file := tmp_path / "token").write_text(expired := jwt(-1))
    async with edge(upstream.address, upstream_authorization=f"file:{file}") as (running, _):
        assert not running.is_healthy
        assert caplog.text.count("has expired: renew --upstream-authorization") == 1
        file.write_text(jwt(600))
        assert running.is_healthy
    assert expired not in caplog.text


async def test_a_refused_upstream_token_makes_the_edge_unhealthy_until_it_works_or_changes(
    upstream, folder, caplog
):
    (file := folder.parent / "token").write_text("old")
    upstream.methods["PublishMessage"] = refuse
    async with (
        opened(folder) as log,
        edge(upstream.address, upstream_authorization=f"file:{file}", audit=log) as (it, client),
    ):
        for repair in (lambda: client.ask("Topology"), lambda: file.write_text("newer")):
            await in_thread(client.refused, "PublishMessage")
            assert not it.is_healthy
            await in_thread(repair)
            assert it.is_healthy
    assert caplog.text.count(f"{_own_token.REFUSED} at {upstream.address}") == 1
    assert lines_of(folder)[1]["reason"] == _own_token.REFUSED


async def test_an_idle_edge_becomes_healthy_again_some_time_after_its_token_was_refused(
    upstream, monkeypatch
):
    monkeypatch.setattr(_own_token, "REFUSED_SECONDS", 0.0)
    upstream.methods["Topology"] = refuse
    async with edge(upstream.address, upstream_authorization="own") as (running, client):
        await in_thread(client.refused, "Topology")
        assert running.is_healthy


async def test_a_refused_client_token_does_not_make_the_edge_unhealthy(upstream, caplog):
    upstream.methods["Topology"] = refuse
    chosen = {"upstream_authorization": "own", "forward_credentials": True}
    async with edge(upstream.address, **chosen) as (running, client):
        await in_thread(lambda: client.refused("Topology", metadata=[("authorization", "theirs")]))
        assert running.is_healthy
    assert _own_token.REFUSED not in caplog.text
