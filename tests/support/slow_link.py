"""A link that carries few bytes a second. It runs in threads, so it suits every event loop."""

import queue
import socket
import threading
import time
from contextlib import contextmanager, suppress

_CHUNK_BYTES = 4_096


class SlowLink:
    """Carries connections from `address` to ``server``, with a rate for either direction.

    A link that ``buffers`` accepts everything at once, as a tunnel may. The sender's kernel then
    shows nothing of the transfer.
    """

    def __init__(self, server, up, down, buffers):
        self._server, self._rates, self._buffers = server, (up, down), buffers
        self._listener = socket.socket()
        if not buffers:
            self._shrink(self._listener)
        self._listener.bind(("127.0.0.1", 0))
        self._listener.listen()
        self._sockets, self._threads = [self._listener], []
        self._is_open, self._flowing = True, threading.Event()
        self._flowing.set()
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.carried = 0
        """The bytes that have passed in the slow directions."""
        self._start(self._accept)

    def freeze(self):
        """Deliver nothing more in either direction."""
        self._flowing.clear()

    def close(self):
        self._is_open = False
        self._flowing.set()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        for end in self._sockets:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for end in self._sockets:
            end.close()

    @staticmethod
    def _shrink(end):
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8_192)
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1_400)

    def _start(self, target, *arguments):
        self._threads.append(thread := threading.Thread(target=target, args=arguments))
        thread.start()

    def _accept(self):
        host, port = self._server.rsplit(":", 1)
        with suppress(OSError):
            while self._is_open:
                client, server = self._listener.accept()[0], socket.socket()
                self._sockets += client, server
                if not self._buffers:
                    self._shrink(server)
                server.connect((host, int(port)))
                for source, sink, rate in zip(
                    (client, server), (server, client), self._rates, strict=True
                ):
                    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                    self._start(self._copy, self._chunks(source), sink, rate)

    def _chunks(self, source):
        if not self._buffers:
            return iter(lambda: source.recv(_CHUNK_BYTES), b"")

        def fill():
            with suppress(OSError):
                while data := source.recv(_CHUNK_BYTES):
                    held.put(data)
            held.put(b"")

        held = queue.SimpleQueue()
        self._start(fill)
        return iter(held.get, b"")

    def _copy(self, chunks, sink, rate):
        with suppress(OSError):
            for data in chunks:
                self._flowing.wait()
                sink.sendall(data)
                if rate is not None:
                    self.carried += len(data)
                    time.sleep(len(data) / rate)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)


@contextmanager
def slow_link(server, *, up=None, down=None, buffers=False):
    """Yield a `SlowLink` with these bytes a second to the server and back; `None` is no limit."""
    link = SlowLink(server, up, down, buffers)
    try:
        yield link
    finally:
        link.close()
