"""Timeouts, acknowledgements and drain notification in `ztransport.sync`."""

import logging
import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from opentelemetry.sdk.trace import TracerProvider
from prometheus_client import CollectorRegistry

import ztransport.sync as zt
from tests.support.backends import HANG_SECONDS
from tests.support.blocking import connected, logging_to
from ztransport import tracing
from ztransport.metrics import Collector

SMALL = zt.Limits(subject_window_count=256, stream_window_count=64)


@pytest.fixture(params=["untraced", "traced"])
def perhaps_traced(request):
    if request.param == "traced":
        tracing.instrument(TracerProvider())
    yield
    tracing.uninstrument()


def test_a_send_that_times_out_has_sent_nothing(perhaps_traced):
    with connected(limits=SMALL) as (node, peer):
        events = node.subscribe("events")
        peer.send_many("events", 256 * [b"first"])
        with pytest.raises(zt.DeadlineExceeded, match="subject_window_count"):
            peer.send("events", b"never", timeout=0.01)
        assert {next(events).payload for _ in range(256)} == {b"first"}
        peer.send("events", b"last")
        assert next(events).payload == b"last"


def test_stream_sends_time_out_and_stream_handlers_observe_a_drain(perhaps_traced):
    seen = queue.SimpleQueue()

    def idle(stream):
        seen.put(stream.is_draining)
        stream.wait_draining()
        seen.put(stream.is_draining)

    client = zt.open_node(None, cluster="c", node_id="client", tls=None)
    with client, connected(limits=SMALL) as (node, _):
        node.handle_stream("idle", idle)
        peer = client.connect(node.address)
        with peer.open_stream("idle") as stream:
            assert seen.get(timeout=HANG_SECONDS) is False
            stream.send_many(64 * [b"x"])
            with pytest.raises(zt.DeadlineExceeded, match="stream_window_count"):
                stream.send(b"x", timeout=0.01)
            assert node.drain()
            assert seen.get(timeout=HANG_SECONDS) is True
            stream.close()
        with pytest.raises(zt.DeadlineExceeded) as raised, peer.open_stream("idle", timeout=0.01):
            pass
        assert raised.value.retry_safe


def test_closing_a_stream_on_an_exception_acknowledges_nothing():
    counts = queue.SimpleQueue()

    def dispatch(stream):
        stream.send(b"job")
        with suppress(zt.Error):
            stream.acknowledged(1)
        counts.put(stream.acknowledged_count)

    with connected() as (node, peer):
        node.handle_stream("jobs", dispatch)
        with peer.open_stream("jobs") as jobs, suppress(ValueError), closing(jobs):
            jobs.finish()
            int(next(jobs))
        assert counts.get(timeout=HANG_SECONDS) == 0


def test_a_stream_forwarded_to_itself_echoes_messages_until_its_peer_finishes():
    with connected() as (node, peer):
        node.handle_stream("echo", lambda stream: stream.forward(stream))
        with peer.open_stream("echo") as stream:
            stream.send_many([b"a", b"b"])
            assert not stream.is_peer_finished
            stream.finish()
            assert list(stream) == [b"a", b"b"]
            assert stream.is_peer_finished


@pytest.mark.slow
def test_a_long_flow_control_wait_is_exported_as_a_metric(caplog):
    caplog.set_level(logging.INFO, "ztransport")
    lines, registry = queue.SimpleQueue(), CollectorRegistry()
    with ThreadPoolExecutor() as threads, connected(limits=SMALL) as (node, peer):
        registry.register(Collector(node))
        with node.subscribe("events"), logging_to(lines.put):
            threads.submit(peer.send_many, "events", 257 * [b"x"])
            while "subject_window_count" not in lines.get(timeout=HANG_SECONDS):
                pass
        labels = {"node": "n", "limit": "subject_window_count"}
        assert registry.get_sample_value("ztransport_long_waits_total", labels) == 1
