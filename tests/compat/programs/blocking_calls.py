"""Threads share one blocking node, whose server is restarted between their calls."""

import threading
from concurrent.futures import ThreadPoolExecutor

import ztransport.sync as zt

together = threading.Barrier(4)


def shout(message):
    if message.payload.startswith(b"wait"):
        together.wait(30)  # four handlers run at once
    return message.payload.upper()


def double(stream):
    for item in stream:
        stream.send(item * 2)


def open_server(address):
    server = zt.open_node(
        address, cluster="c", node_id="server", tls=None, handler_threads=4, stream_threads=2
    )
    server.handle("shout", shout)
    server.handle_stream("double", double)
    return server


with zt.open_node(None, cluster="c", node_id="client", tls=None) as client:
    with open_server("127.0.0.1:0") as server:
        address = server.address
        peer = client.connect(address, wait=10)
        with ThreadPoolExecutor(4) as threads:
            replies = threads.map(
                lambda number: peer.request("shout", b"wait %d" % number, timeout=30), range(4)
            )
            assert list(replies) == [b"WAIT %d" % number for number in range(4)]
        assert peer.request_many("shout", [b"a", b"b"]) == [b"A", b"B"]

        with peer.open_stream("double") as stream:
            stream.send_many([b"x", b"yz"])
            stream.finish()
            assert list(stream) == [b"xx", b"yzyz"]

        with server.subscribe("news") as news:
            for number in range(500):
                peer.send("news", b"%d" % number)
            assert [int(next(news).payload) for _ in range(500)] == list(range(500))
            try:
                with zt.timeout(0.1):
                    next(news)
                raise AssertionError("a message that nobody has sent")
            except TimeoutError:
                pass

    with open_server(address):
        assert peer.request("shout", b"again", timeout=30) == b"AGAIN"
        peer.close()
        try:
            peer.request("shout", b"")
            raise AssertionError("a closed peer takes a request")
        except zt.Closed:
            pass
