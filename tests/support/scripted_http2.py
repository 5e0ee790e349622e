"""An HTTP/2 server whose response frames a test scripts, to provoke rare server behaviour."""

from __future__ import annotations

import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE, CONTINUATION = 0, 1, 3, 4, 7, 8, 9
END_STREAM, END_HEADERS = 1, 4
REFUSED_STREAM = 7
FRAME_BYTES = 16_384


def frame(kind: int, stream: int, payload: bytes = b"", flags: int = 0) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def _string(text: bytes) -> bytes:
    if len(text) < 127:
        return bytes([len(text)]) + text
    length, rest = bytearray([127]), len(text) - 127
    while rest > 127:
        length.append(rest & 127 | 128)
        rest >>= 7
    return bytes([*length, rest]) + text


def headers(stream: int, pairs: dict[bytes, bytes], flags: int = 0) -> bytes:
    block = b"".join(b"\0" + _string(name) + _string(value) for name, value in pairs.items())
    starts = range(0, len(block), FRAME_BYTES)
    return b"".join(
        frame(
            CONTINUATION if at else HEADERS,
            stream,
            block[at : at + FRAME_BYTES],
            (0 if at else flags) | (END_HEADERS if at == starts[-1] else 0),
        )
        for at in starts
    )


@dataclass
class Request:
    """A complete request, with methods that build the frames of possible responses."""

    connection: int
    stream: int
    body: bytes

    def begin(self) -> bytes:
        return headers(self.stream, {b":status": b"200", b"content-type": b"application/grpc"})

    def echo(self, trailers: dict[bytes, bytes] | None = None) -> bytes:
        end = headers(self.stream, {b"grpc-status": b"0"} | (trailers or {}), END_STREAM)
        return self.begin() + frame(DATA, self.stream, self.body) + end

    def reset(self, reason: int = REFUSED_STREAM) -> bytes:
        return frame(RST_STREAM, self.stream, reason.to_bytes(4))

    def goaway(self, *, is_processed: bool, code: int = 0, text: bytes = b"") -> bytes:
        last = self.stream if is_processed else max(0, self.stream - 2)
        return frame(GOAWAY, 0, last.to_bytes(4) + code.to_bytes(4) + text)


class Last(bytes):
    """Response frames after which the server disconnects."""


Answer = Callable[[Request], bytes | None]
"""A test's function that returns the response frames for a request, or `None` to disconnect."""


class Requests(list[Request]):
    """The requests that a scripted server has received, and commands for its connections."""

    def __init__(self) -> None:
        self.connections: list[_Connection] = []

    def send(self, request: Request, frames: bytes) -> None:
        """Send response frames that the script has left for later."""
        self.connections[request.connection - 1].send(frames)

    def retire(self) -> None:
        """Send a graceful GOAWAY on each connection, as a server does at their maximum age."""
        for connection in self.connections:
            connection.retire()


class _Connection:
    def __init__(self, write: Callable[[bytes], object]) -> None:
        self._write, self._lock = write, threading.RLock()
        self._last_stream, self._is_retired = 0, False

    def send(self, frames: bytes) -> None:
        with self._lock:
            self._write(frames)

    def admits(self, stream: int) -> bool:
        """Whether a stream is processed, which it is not if it began after the GOAWAY."""
        with self._lock:
            if not self._is_retired:
                self._last_stream = max(self._last_stream, stream)
            return stream <= self._last_stream

    def retire(self) -> None:
        with self._lock, suppress(OSError):
            if not self._is_retired:
                self._is_retired = True
                self.send(frame(GOAWAY, 0, self._last_stream.to_bytes(4) + bytes(4)))


@contextmanager
def scripted(
    answer: Answer, settings: bytes = b"", check: Answer = Request.echo
) -> Iterator[tuple[str, Requests]]:
    """Run an HTTP/2 server, and yield its address and the list of requests that it receives.

    `answer` makes the responses. Empty requests, such as health checks, go to `check` instead, and
    are not listed.
    """
    requests, accepting = Requests(), threading.Lock()

    class Handler(socketserver.StreamRequestHandler):
        disable_nagle_algorithm = True

        def handle(self) -> None:
            with suppress(OSError):
                self.wfile.write(frame(SETTINGS, 0, settings))
                with accepting:
                    requests.connections.append(connection := _Connection(self.request.sendall))
                    number = len(requests.connections)
                self._serve(connection, number)

        def _serve(self, connection: _Connection, number: int) -> None:
            bodies: dict[int, bytes] = {}
            self.rfile.read(24)
            while len(head := self.rfile.read(9)) == 9:
                payload = self.rfile.read(int.from_bytes(head[:3]))
                if head[3:5] == bytes([SETTINGS, 0]):
                    connection.send(frame(SETTINGS, 0, flags=1))
                if not connection.admits(stream := int.from_bytes(head[5:])) or head[3] != DATA:
                    continue
                bodies[stream] = bodies.get(stream, b"") + payload
                if head[4] & END_STREAM:
                    request = Request(number, stream, bodies.pop(stream))
                    if not (is_check := request.body == bytes(5)):
                        requests.append(request)
                    if (frames := (check if is_check else answer)(request)) is None:
                        return
                    connection.send(frames)
                    if isinstance(frames, Last):
                        return

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}", requests
        finally:
            server.shutdown()
