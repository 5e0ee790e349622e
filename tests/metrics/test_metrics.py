"""The Prometheus collector, scraped with prometheus_client from another thread."""

from __future__ import annotations

import asyncio
import urllib.request
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import trio
from prometheus_client import CollectorRegistry, generate_latest, start_http_server
from prometheus_client.parser import text_string_to_metric_families

import ztransport.sync as zt
from tests.support.backends import (
    AsyncioBackend,
    Backend,
    TrioBackend,
    every_backend,
    open_node,
    pair,
)
from tests.support.waiting import until
from ztransport import metrics, open_cluster
from ztransport.metrics import Collector
from ztransport.testing import loopback_cluster

Samples = dict[tuple[str, ...], float]


def parsed(text: str) -> Samples:
    """Parse a scrape into values keyed by (metric name, label values sorted by label name)."""
    families = text_string_to_metric_families(text)
    samples = [sample for family in families for sample in family.samples]
    found = {(each.name, *each.labels.values()): each.value for each in samples}
    assert len(found) == len(samples)
    return found


def test_a_sync_nodes_metrics_can_be_scraped_from_another_thread() -> None:
    with zt.open_node("127.0.0.1:0", cluster="tests", node_id="server", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        node.connect(node.address).request("echo", b"12345")
        registry = CollectorRegistry()
        registry.register(Collector(node))
        samples = parsed(generate_latest(registry).decode())
    assert samples["ztransport_connections", "server"] == 2
    assert samples["ztransport_messages_total", "received", "requests", "server"] == 1
    assert samples["ztransport_message_bytes_total", "sent", "replies", "server"] == 5
    assert samples["ztransport_peer_requests_in_flight", "server", "server"] == 0
    # A closed node has no samples, and scraping the registry still works.
    assert parsed(generate_latest(registry).decode()) == {}


@every_backend
async def test_prometheus_scrapes_a_node_over_http_while_its_loop_runs(backend: Backend) -> None:
    in_thread: Callable[..., Awaitable[Any]]
    in_thread = trio.to_thread.run_sync if isinstance(backend, TrioBackend) else asyncio.to_thread
    async with pair(backend) as (node, peer):
        node.handle("echo", lambda message: message.payload)
        await peer.request("echo", b"")
        registry = CollectorRegistry(auto_describe=True)
        registry.register(Collector(node))
        server, thread = start_http_server(0, "127.0.0.1", registry)
        try:
            samples = parsed(await in_thread(scrape, server.server_port))
        finally:
            await in_thread(server.shutdown)
            server.server_close()
            thread.join()
        assert samples["ztransport_messages_total", "received", "requests", "server"] == 1


def scrape(port: int) -> str:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
        text: bytes = answer.read()
    return text.decode()


@every_backend
def test_scraping_a_blocked_loop_returns_its_last_values_and_their_age(backend, monkeypatch):
    monkeypatch.setattr("ztransport.metrics.SCRAPE_TIMEOUT_SECONDS", 0.05)

    async def main():
        async with pair(backend) as (server, _):
            registry = CollectorRegistry()
            registry.register(Collector(server))
            with ThreadPoolExecutor() as threads:
                samples = parsed(threads.submit(generate_latest, registry).result().decode())
            assert samples["ztransport_connections", "server"] == 1
            assert samples["ztransport_statistics_age_seconds", "server"] >= 0.05

    backend.run(main)


def test_a_node_that_closed_before_its_loop_stopped_has_no_metrics():
    async def collect_and_close():
        async with open_node(AsyncioBackend()) as node:
            return Collector(node)

    with closing(asyncio.new_event_loop()) as loop, ThreadPoolExecutor() as threads:
        collector = loop.run_until_complete(collect_and_close())
        families = threads.submit(lambda: list(collector.collect())).result()
    assert [sample for family in families for sample in family.samples] == []


async def test_counters_with_fixed_labels_begin_at_zero() -> None:
    async with (
        loopback_cluster(["ada", "bob"]) as (ada, bob),
        open_cluster(ada, key=bytes(range(32))),
    ):
        (registry := CollectorRegistry()).register(Collector(ada))
        before = parsed(generate_latest(registry).decode())
        await (await bob.connect(ada.address)).aclose()
        await until(lambda: ada.statistics().closed)
        after = parsed(generate_latest(registry).decode())
        (reason,) = ada.statistics().closed
    closed = "ztransport_connections_closed_total", "ada"
    assert (before[*closed, reason], after[*closed, reason]) == (0, 1)
    for reason in ("certificate_revoked", "connections_max", "flood", "peer_silent"):
        assert before[*closed, reason] == 0
    assert before["ztransport_long_waits_total", "connection_bytes_max", "ada"] == 0
    assert before["ztransport_gossip_dropped_total", "ada", "reflected"] == 0
    assert before["ztransport_member_expelled", "ada"] == 0


async def test_the_connections_of_a_peer_name_are_added_up(monkeypatch) -> None:
    monkeypatch.setattr(metrics, "PEERS_MAX", 2)
    held = []
    async with loopback_cluster(["server", "c", "b", "a"]) as (server, *clients):
        peers = []
        for client in clients:
            client.handle("wait", lambda message: held.append(message.defer()))
            peers += [await client.connect(server.address, pool=pool) for pool in "123"]
        await until(lambda: server.peer_count == len(peers))
        async with trio.open_nursery() as calls:
            for peer in server.peers:
                calls.start_soon(peer.request, "wait", b"")
            await until(lambda: len(held) == len(peers))
            (registry := CollectorRegistry()).register(Collector(server))
            samples = parsed(generate_latest(registry).decode())
            calls.cancel_scope.cancel()
    name = "ztransport_peer_requests_in_flight"
    assert {key[-1]: value for key, value in samples.items() if key[0] == name} == {"a": 3, "b": 3}
