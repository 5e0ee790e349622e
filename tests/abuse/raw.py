"""A raw client connection: a blocking socket with TLS in memory, so a test controls every byte."""

from __future__ import annotations

import contextlib
import socket
import ssl
import struct
from collections import deque
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from tests.abuse import wire
from tests.support.addresses import endpoint

ALPN = "zt/1"
HOST = "127.0.0.1"
READ_BYTES = 256 * 1024
WAIT_S_MAX = 20.0
RESET_ON_CLOSE = struct.pack("ii", 1, 0)


class Ended(Exception):
    """The server has ended the connection. The message describes how: an alert, a reset or EOF."""


@dataclass(frozen=True, slots=True)
class Target:
    """A listener's address and cluster name, and its CA file if it uses TLS."""

    address: str
    cluster: str
    trust: Path | None = None

    @property
    def endpoint(self) -> tuple[str, int]:
        """The address as the host and port that `socket` expects."""
        return endpoint(self.address)

    def context(self, alpn: tuple[str, ...] = (ALPN,)) -> ssl.SSLContext | None:
        """Return a client TLS context for this listener, or None if it is plaintext."""
        if self.trust is None:
            return None
        context = ssl.create_default_context(cafile=str(self.trust))
        if alpn:
            context.set_alpn_protocols(list(alpn))
        return context


def _alert_text(error: ssl.SSLError) -> str:
    """Return OpenSSL's text for an alert, since Python has no name for some of them."""
    text = str(error.args[-1])
    return text.removeprefix("[SSL").partition("] ")[2].partition(" (_ssl")[0] or text


def dial(target: Target, source: str = HOST) -> socket.socket:
    """Open a TCP connection from the given loopback address."""
    sock = socket.create_connection(target.endpoint, timeout=WAIT_S_MAX, source_address=(source, 0))
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


class Raw:
    """A ZT/1 connection on which the test decides what is sent, and how the connection ends."""

    def __init__(self, sock: socket.socket, context: ssl.SSLContext | None) -> None:
        self.sock = sock
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        if context is not None:
            self._tls = context.wrap_bio(self._incoming, self._outgoing, server_hostname=HOST)
        self._decoder = wire.Decoder()
        self._frames: deque[wire.Frame] = deque()
        self._ended: Ended | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.sock.close()

    def flight(self) -> bytes:
        """Return the client's next TLS handshake messages, unsent; empty for plaintext."""
        if self._tls is not None:
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
        return self._outgoing.read()

    def receive(self) -> bytes:
        """Read the socket once. Raises Ended, or TimeoutError after `WAIT_S_MAX`."""
        if self._ended is not None:
            raise self._ended
        try:
            data = self.sock.recv(READ_BYTES)
        except ConnectionError as error:
            raise Ended(type(error).__name__) from error
        if not data:
            raise Ended("end of stream")
        self._incoming.write(data)
        return data

    def finish_handshake(self) -> bytes:
        """Read the server's TLS handshake messages, and return the client's last ones, unsent.

        Raises Ended if the server sends an alert.
        """
        if self._tls is None:
            return b""
        while True:
            self.receive()
            try:
                self._tls.do_handshake()
            except ssl.SSLWantReadError:
                # Send the second ClientHello, if the server has sent a HelloRetryRequest. It does
                # that if the system's OpenSSL configuration prefers a key exchange group that the
                # server does not support.
                self.sock.sendall(self._outgoing.read())
                continue
            except ssl.SSLError as error:
                raise Ended(_alert_text(error)) from error
            return self._outgoing.read()

    def handshake(self) -> None:
        """Complete the TLS handshake; does nothing on a plaintext connection."""
        if self._tls is not None:
            self.sock.sendall(self.flight())
            self.sock.sendall(self.finish_handshake())

    @property
    def cipher_suite(self) -> str:
        """The negotiated cipher suite by OpenSSL's name; empty for plaintext."""
        chosen = self._tls.cipher() if self._tls is not None else None
        return chosen[0] if chosen else ""

    def seal(self, plain: bytes) -> bytes:
        """Return the wire bytes for `plain`: TLS records, or `plain` itself without TLS."""
        if self._tls is None:
            return plain
        self._tls.write(plain)
        return self._outgoing.read()

    def send(self, plain: bytes) -> None:
        """Send the bytes, encrypted if TLS is on. Raises Ended if the server has closed."""
        try:
            self.sock.sendall(self.seal(plain))
        except ConnectionError as error:
            raise Ended(type(error).__name__) from error

    def exchange_hello(self, cluster: str, *subjects: str) -> None:
        """Send ZT/1's preface, a HELLO and the subject names, and wait for the server's HELLO."""
        names = (wire.subject(number, name) for number, name in enumerate(subjects, 1))
        self.send(wire.PREFACE + wire.hello(cluster) + b"".join(names))
        self.expect(wire.HELLO)

    def read_plain(self) -> bytes:
        """Read the socket once and return the plaintext. Raises Ended if the server has closed."""
        self.receive()
        return self._open()

    def next_frame(self) -> wire.Frame:
        """Read until a frame is complete, and return it. Raises Ended if the server has closed."""
        while not self._frames:
            self.receive()
            self.open_received()
        return self._frames.popleft()

    def open_received(self) -> None:
        """Decrypt the received bytes and queue their frames. Raises Ended at a TLS alert."""
        self._frames.extend(self._decoder.take(self._open()))

    def pop(self, kind: int) -> wire.Frame | None:
        """Return the first queued frame of a type, if any, and discard the frames before it."""
        while self._frames:
            if (found := self._frames.popleft()).kind == kind:
                return found
        return None

    def _open(self) -> bytes:
        if self._tls is None:
            return self._incoming.read()
        opened = bytearray()
        try:
            while chunk := self._tls.read(READ_BYTES):
                opened += chunk
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError as error:
            reason = (
                "close_notify" if isinstance(error, ssl.SSLZeroReturnError) else _alert_text(error)
            )
            self._ended = Ended(reason)
            if not opened:
                raise self._ended from error
        return bytes(opened)

    def expect(self, kind: int) -> wire.Frame:
        """Skip to the next frame of a type. Raises Ended if a FAULT ends the connection first."""
        while True:
            found = self.next_frame()
            if found.kind == kind:
                return found
            if found.kind == wire.FAULT and found.id == 0:
                raise Ended(f"fault {wire.fault_code(found)}")

    def end(self) -> str:
        """Read until the connection ends. Return the server's fault code, or else how it closed."""
        reason = ""
        try:
            while True:
                found = self.next_frame()
                if found.kind == wire.FAULT and found.id == 0:
                    reason = reason or f"fault {wire.fault_code(found)}"
        except Ended as ended:
            return reason or str(ended)

    def close_gracefully(self) -> None:
        """Close the write half gracefully: TLS close_notify, then FIN."""
        if self._tls is not None:
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.unwrap()
            self.sock.sendall(self._outgoing.read())
        self.sock.shutdown(socket.SHUT_WR)

    def reset(self) -> None:
        """Close with a TCP reset."""
        self.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        self.sock.close()


def connected(target: Target, source: str = HOST, alpn: tuple[str, ...] = (ALPN,)) -> Raw:
    """Open a connection and complete TLS, without sending HELLO."""
    raw = Raw(dial(target, source), target.context(alpn))
    raw.handshake()
    return raw


def after_hello(target: Target, *subjects: str, source: str = HOST) -> Raw:
    """Open a connection, exchange HELLOs, and declare `subjects`, numbered from 1."""
    raw = connected(target, source)
    raw.exchange_hello(target.cluster, *subjects)
    return raw
