"""Servicer threads and their event loop, which run in parallel on free-threaded Python."""

from functools import partial

import grpc
import pytest

from tests.support.backends import HANG_SECONDS
from tests.support.servicers import offering
from tests.support.threads import in_parallel

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["sync_server", "server", "trio"])]


def test_streams_produced_faster_than_the_loop_sends_them_arrive_intact(kind):
    messages = [b"%1000d" % number for number in range(1_000)]

    def download(channel):
        return list(channel.unary_stream("/t.T/M")(b"", timeout=HANG_SECONDS))

    with offering(kind, grpc.unary_stream_rpc_method_handler(lambda *_: iter(messages))) as channel:
        assert in_parallel(*3 * [partial(download, channel)]) == 3 * [messages]


def test_concurrent_short_calls_each_get_their_own_response(kind):
    def call(channel, thread):
        method = channel.unary_unary("/t.T/M")
        for number in range(150):
            request = b"%d %d" % (thread, number)
            assert method(request, timeout=HANG_SECONDS) == request

    with offering(kind, lambda request, _: request) as channel:
        in_parallel(*(partial(call, channel, thread) for thread in range(4)))
