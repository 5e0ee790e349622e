"""A group's log, Prometheus metrics and trace spans."""

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from prometheus_client import CollectorRegistry

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.replicas import named, replicas, responders
from ztransport import tracing
from ztransport.metrics import Collector

TRIO = TrioBackend()


async def test_the_end_of_an_ejection_is_logged_at_the_level_of_its_start(caplog, monkeypatch):
    def refuse(_):
        raise zt.Overloaded

    monkeypatch.setattr("ztransport._group.balancer.EJECTION_SECONDS_MIN", 0.1)
    async with replicas(TRIO) as (group, a, _, _):
        a.handle("who", refuse)
        await responders(group, 60)
        named(a)
        while "a" not in await responders(group):
            pass
        start, end = [one for one in caplog.records if a.address in one.getMessage()]
    assert f"avoids {a.address} until it passes a probe" in start.getMessage()
    assert end.getMessage().endswith(f"uses {a.address} again")
    assert start.levelname == end.levelname == "WARNING"


async def test_each_open_group_of_a_node_has_metrics_by_peer():
    async with open_node(TRIO) as node:
        (registry := CollectorRegistry()).register(Collector(named(node)))

        def sample(name, group, peer, **more):
            labels = {"node": "n", "group": group, "peer": peer, **more}
            return registry.get_sample_value(f"ztransport_group_{name}", labels)

        async with (
            zt.open_group(node, [node.address, "unix:/nowhere"], name="stores") as first,
            zt.open_group(node, [node.address], name="stores") as second,
        ):
            await responders(first, 3)
            await responders(second, 2)
            assert sample("calls_total", "stores", node.address) == 3
            assert sample("calls_total", "stores#2", node.address) == 2
            assert sample("peer_state", "stores", node.address, state="healthy") == 1
            assert sample("peer_state", "stores", "unix:/nowhere", state="healthy") == 0
        assert sample("calls_total", "stores", node.address) is None


async def test_handler_spans_are_children_of_the_group_calls_span():
    provider, spans = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    tracing.instrument(provider)
    try:
        async with replicas(TRIO) as (group, *_):
            for call, handlers in ((group.request, 1), (group.request_all, 3)):
                spans.clear()
                await call("who", b"")
                *served, called = spans.get_finished_spans()
                assert [each.parent.span_id for each in served] == [
                    called.context.span_id
                ] * handlers
    finally:
        tracing.uninstrument()
