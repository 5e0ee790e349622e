"""A scripted HTTP server, and the load generator's HTTP load against it."""

from __future__ import annotations

import json
import socket
import socketserver
import ssl
import subprocess
import threading
from contextlib import contextmanager, suppress

from ztransport_bench.host.generator import program

OK = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nhi"
CLOSING = b"HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nhi"


class Client:
    """One accepted connection, as a test's script sees it."""

    def __init__(self, server, connection):
        self.socket = connection
        self._server = server
        self._file = connection.makefile("rb")

    def requests(self):
        """Yield the head and the body of each request, and note them in the server."""
        while head := self.head():
            length = head.lower().partition(b"content-length: ")[2].partition(b"\r")[0]
            body = self._file.read(int(length or 0))
            self._server.requests.append((self, head, body))
            yield head, body

    def head(self):
        head = b""
        while (line := self._file.readline()) not in (b"", b"\r\n"):
            head += line
        return head

    def close(self):
        self._file.close()
        self.socket.close()


def replying(reply, *, closes=False):
    """Return a script that sends `reply` for each request, or only for the first."""

    def script(client):
        for _ in client.requests():
            client.socket.sendall(reply)
            if closes:
                return

    return script


class Server(socketserver.ThreadingTCPServer):
    request_queue_size = 1_024
    daemon_threads = True

    def __init__(self, script, context, is_serial):
        super().__init__(("127.0.0.1", 0), None)
        self.port = self.server_address[1]
        self.requests = []
        self.accepted = 0
        self._script, self._context, self._is_serial = script, context, is_serial

    @property
    def connections(self):
        """The number of connections that have carried a request."""
        return len({client for client, _, _ in self.requests})

    def process_request(self, request, address):
        self.accepted += 1
        if self._is_serial:
            self.process_request_thread(request, address)
        else:
            super().process_request(request, address)

    def finish_request(self, request, _):
        with suppress(OSError):  # The generator closes its connections when it likes.
            request.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self._context:
                request = self._context.wrap_socket(request, server_side=True)
            client = Client(self, request)
            try:
                self._script(client)
            finally:
                client.close()


@contextmanager
def serving(script, context=None, *, is_serial=False):
    """Run `script` on each connection: in a thread of its own, or on one after the other."""
    with Server(script, context, is_serial) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


def server_context(files):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files.chain_path, files.key_path)
    return context


def window(port, **options):
    """Describe a closed loop that ends after 20 requests on two connections."""
    return {
        "address": f"127.0.0.1:{port}",
        "protocol": "http",
        "secured": "plain",
        "cluster": "bench",
        "pattern": "request",
        "subject": "GET /items",
        "payload_bytes": 0,
        "connections": 2,
        "load": {"mode": "closed"},
        "calls_max": 20,
        "seconds": 60,
    } | options


def measure_all(*windows, environment=None):
    """Run windows in one load generator, and return the result or refusal of each."""
    lines = "".join(json.dumps(one) + "\n" for one in windows)
    output = subprocess.check_output(
        [program(), "generate"], input=lines, text=True, env=environment
    )
    events = map(json.loads, output.splitlines())
    return [event for event in events if event["event"] in ("result", "refused")]


def measure(port, **options):
    return measure_all(window(port, **options))[0]
