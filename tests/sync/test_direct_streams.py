"""Blocking stream calls that can end at once need neither the loop nor Python under its lock."""

import array
import gc
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from opentelemetry.sdk.trace import TracerProvider

import ztransport.sync as zt
from tests.support.blocking import connected
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport import tracing
from ztransport.sync._loop import BackgroundLoop, shared_loop

FLOATS = array.array("d", [1.5, 2.5])


def echo(stream):
    for payload in stream:
        stream.send(payload)


def converse(peer):
    with peer.open_stream("echo") as stream:
        stream.send(FLOATS)
        stream.send_nowait(FLOATS)
        stream.send_many([b"a", bytearray(b"b")])
        assert stream.send_many_nowait([b"c"]) == 1
        stream.wait_room()
        stream.send_parts([b"head", FLOATS])
        assert [next(stream) for _ in range(5)] == [bytes(FLOATS)] * 2 + [b"a", b"b", b"c"]
        assert stream.receive_parts() == [b"head", bytes(FLOATS)]
        stream.acknowledge(6)
        while stream.acknowledged_count < 6:
            assert not stream.is_draining
        stream.acknowledged(6)
        stream.finish()


def test_calls_that_can_end_at_once_do_not_switch_to_the_loop(monkeypatch):
    with connected() as (node, peer):
        node.handle_stream("echo", echo)
        events = node.subscribe("events")
        with monkeypatch.context() as patch:
            patch.delattr(BackgroundLoop, "run")
            patch.setattr("ztransport.sync._stream._UPLOAD_WAIT_SECONDS", HANG_SECONDS)
            converse(peer)
            events.close()
        assert list(events) == []


@pytest.mark.parametrize("is_traced", [False, True])
def test_no_python_code_runs_under_the_engines_lock(is_traced, request):
    def profile(frame, event, _):
        if event == "call" and lock.is_application_thread():
            locked.append(frame.f_code.co_name)

    locked = []
    if is_traced:
        tracing.instrument(TracerProvider())
        request.addfinalizer(tracing.uninstrument)
    with connected() as (node, peer):
        node.handle_stream("echo", echo)
        lock = shared_loop().lock
        gc.disable()
        sys.setprofile(profile)
        try:
            converse(peer)
        finally:
            sys.setprofile(None)
            gc.enable()
    assert locked == []


def test_send_many_hands_only_the_unsent_rest_to_the_loop():
    messages = [b"%d" % number for number in range(200)]
    with connected(limits=zt.Limits(stream_window_count=64)) as (node, peer):
        node.handle_stream("join", lambda stream: b",".join(stream))
        with peer.open_stream("join") as stream:
            stream.send_many(messages)
            stream.finish()
            assert list(stream) == [b",".join(messages)]


def test_small_units_of_other_threads_do_not_split_a_large_one():
    def collect(stream):
        units.extend(iter(stream.receive_parts, None))
        ended.append(True)

    sent, units, ended = [[bytes([n]) * (5 if n % 8 else 400_000)] for n in range(40)], [], []
    with connected() as (node, peer), ThreadPoolExecutor(4) as threads:
        node.handle_stream("collect", collect)
        with peer.open_stream("collect") as stream:
            list(threads.map(stream.send_parts, sent))
            stream.finish()
        block_until(lambda: ended)
    assert sorted(units) == sent
