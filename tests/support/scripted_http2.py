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


@contextmanager
def scripted(answer: Answer, settings: bytes = b"") -> Iterator[tuple[str, list[Request]]]:
    """Run an HTTP/2 server, and yield its address and the list of requests that it receives.

    `answer` makes the responses. Empty requests, such as health checks, are echoed and not listed.
    """
    requests: list[Request] = []
    connections: list[object] = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            connections.append(self)
            with suppress(OSError):
                self._serve(len(connections))

        def _serve(self, number: int) -> None:
            bodies: dict[int, bytes] = {}
            self.wfile.write(frame(SETTINGS, 0, settings))
            self.rfile.read(24)
            while len(head := self.rfile.read(9)) == 9:
                payload, stream = (
                    self.rfile.read(int.from_bytes(head[:3])),
                    int.from_bytes(head[5:]),
                )
                if head[3:5] == bytes([SETTINGS, 0]):
                    self.wfile.write(frame(SETTINGS, 0, flags=1))
                if head[3] == DATA:
                    bodies[stream] = bodies.get(stream, b"") + payload
                if head[3] == DATA and head[4] & END_STREAM:
                    request = Request(number, stream, bodies.pop(stream))
                    if request.body == bytes(5):
                        self.wfile.write(request.echo())
                        continue
                    requests.append(request)
                    if (frames := answer(request)) is None:
                        return
                    self.wfile.write(frames)
                    if isinstance(frames, Last):
                        return

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}", requests
        finally:
            server.shutdown()
