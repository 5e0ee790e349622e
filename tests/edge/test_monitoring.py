"""Clients cannot write an edge's metrics, and readiness reflects its certificate."""

import time
from types import SimpleNamespace

from tests.support.edges import in_thread
from tests.support.tls import LOOPBACK, config
from tests.support.upstreams import edge, upstream
from ztransport.edge import Access, Rule, _front, zeebe
from ztransport.metrics import Collector

__all__ = ["upstream"]


async def test_only_allowed_methods_become_labels_and_no_client_does(upstream):
    rules = Access([Rule(callers="anonymous", calls="shop.Orders/Place")])
    malformed = [(zeebe.PHYSICAL_TENANT, "a,b")]
    async with edge(upstream.address, access=rules) as (running, client):
        await in_thread(lambda: client.refusal("made.Up/First", b"", metadata=malformed))
        await in_thread(client.call, "shop.Orders/Place", b"")
        await in_thread(lambda: client.refusal("made.Up/Second", b"", metadata=malformed))
        samples = [one for family in Collector(running.node).collect() for one in family.samples]
    assert {one.labels.get("method") for one in samples} == {None, "other", "shop.Orders/Place"}
    assert not any("peer" in one.labels for one in samples)


async def test_an_edge_with_an_expired_certificate_is_not_ready(upstream, authority, monkeypatch):
    async with edge(upstream.address, tls=config(authority.issue(LOOPBACK))) as (running, _):
        assert running.is_healthy
        next_year = time.time() + 365 * 86_400
        monkeypatch.setattr(_front, "time", SimpleNamespace(time=lambda: next_year))
        assert running._problems() == ["the server certificate has expired"]
