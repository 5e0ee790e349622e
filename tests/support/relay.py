"""A TCP relay on loopback that stops carrying bytes on demand, as a failing network does."""

import math
import socket
import socketserver
import threading
from contextlib import contextmanager, suppress


class Relay:
    """Carries ``up`` more bytes to the server and ``down`` to the client, and drops the rest."""

    def __init__(self, server):
        host, port = server.rsplit(":", 1)
        self.up = self.down = math.inf
        self.address = ""
        self._server, self._sockets = (host, int(port)), []

    def cut(self):
        """Close all connections."""
        for each in self._sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    def _serve(self, client, *_):
        with suppress(OSError), socket.create_connection(self._server) as server:
            self._sockets += [client, server]
            upload = threading.Thread(target=self._copy, args=(client, server, "up"))
            upload.start()
            self._copy(server, client, "down")
            upload.join()

    def _copy(self, source, sink, direction):
        with suppress(OSError):
            while data := source.recv(65_536):
                count = min(len(data), left := getattr(self, direction))
                if left < math.inf:
                    setattr(self, direction, left - count)
                sink.sendall(data[:count])
        with suppress(OSError):
            sink.shutdown(socket.SHUT_WR)


@contextmanager
def relayed(server):
    """Yield a `Relay` to the address ``server``."""
    relay = Relay(server)
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), relay._serve) as listener:
        relay.address = f"127.0.0.1:{listener.server_address[1]}"
        threading.Thread(target=listener.serve_forever, args=(0.01,)).start()
        try:
            yield relay
        finally:
            listener.shutdown()
            relay.cut()
