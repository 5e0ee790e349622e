"""A signal handler may make a call wherever Python code runs, also inside another call."""

import array
import gc
import sys
from collections import UserDict
from contextlib import suppress

import pytest

import ztransport.sync as zt
from tests.support.blocking import connected
from tests.support.waiting import HANG_SECONDS
from ztransport import _errors
from ztransport._base import buffers


class Sized(array.array):
    def __len__(self):
        return super().__len__()


FLOATS = array.array("d", [1.5, 2.5])
METADATA = UserDict(unit=FLOATS)

CONVERTERS = {buffers.byte_buffer.__code__, UserDict.__getitem__.__code__, Sized.__len__.__code__}
CONSTRUCTOR = _errors.Error.__init__.__code__


def on_stream(method, payload):
    def call(peer, _):
        with peer.open_stream("echo") as stream:
            getattr(stream, method)(payload)
            assert next(stream) == bytes(FLOATS)

    return call


def fill_window(peer, _):
    with suppress(zt.WouldBlock):
        while True:
            peer.send_nowait("unread", bytes(1 << 20))


def use_empty_subject(peer, _):
    with pytest.raises(zt.ConfigurationError):
        peer.request("", b"")


CALLS = {
    "request": lambda peer, _: peer.request("echo", FLOATS),
    "request_many": lambda peer, _: peer.request_many("echo", [FLOATS] * 2),
    "send": lambda peer, _: peer.send("echo", FLOATS),
    "send_nowait": lambda peer, _: peer.send_nowait("echo", FLOATS),
    "send_many": lambda peer, _: peer.send_many("echo", [FLOATS] * 2),
    "metadata": lambda peer, _: peer.request("echo", b"", metadata=METADATA),
    "metadata value": lambda peer, _: peer.send("echo", b"", metadata={"unit": FLOATS}),
    "group.request": lambda _, group: group.request("echo", b"", metadata=METADATA),
    "group.request_all": lambda _, group: group.request_all("echo", b"", metadata=METADATA),
    "group.send": lambda _, group: group.send("echo", b"", metadata=METADATA),
    "group.send_all": lambda _, group: group.send_all("echo", b"", metadata=METADATA),
    "stream.send": on_stream("send", FLOATS),
    "stream.send of a subclass": on_stream("send", Sized("d", FLOATS)),
    "stream.send_many": on_stream("send_many", [FLOATS]),
    "stream.send_many_nowait": on_stream("send_many_nowait", [FLOATS]),
    "WouldBlock": fill_window,
    "refused request": use_empty_subject,
}


def echo(stream):
    stream.send(next(stream))


@pytest.mark.parametrize("name", CALLS)
def test_a_request_succeeds_while_an_argument_is_converted_or_an_error_created(name):
    def interrupt(frame, event, _):
        if event == "call" and (frame.f_code in CONVERTERS or frame.f_code is CONSTRUCTOR):
            replies.append(other.request("echo", b"progress"))
            assert node.statistics().accepted > 0  # This call goes through the event loop.

    replies = []
    with (
        connected(drain_timeout=0) as (node, peer),
        zt.open_group(node, [node.address]) as group,
        node.subscribe("unread", buffer_bytes_max=0),
    ):
        node.handle("echo", lambda message: message.payload)
        node.handle_stream("echo", echo)
        other = node.connect(node.address, pool="other")
        group.request("echo", b"")
        gc.disable()
        sys.setprofile(interrupt)
        try:
            CALLS[name](peer, group)
        finally:
            sys.setprofile(None)
            gc.enable()
    assert set(replies) == {b"progress"}


def test_a_call_that_interrupts_a_conversion_may_convert_its_own_arguments():
    def interrupt(frame, event, _):
        if event == "call" and frame.f_code is buffers.byte_buffer.__code__:
            peer.send("echo", FLOATS)
            with zt.timeout(HANG_SECONDS):
                replies.append(next(echoes).payload)

    replies = []
    with connected() as (node, peer), node.subscribe("echo") as echoes:
        node.handle("size", lambda message: b"%d" % len(message.payload))
        sys.setprofile(interrupt)
        try:
            assert peer.request("size", FLOATS) == b"16"
        finally:
            sys.setprofile(None)
    assert set(replies) == {bytes(FLOATS)}
