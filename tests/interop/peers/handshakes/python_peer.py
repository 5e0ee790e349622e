"""A handshake peer on Python's `ssl` module and its OpenSSL."""

from __future__ import annotations

import socket
import ssl
import sys

ALPN = "zt/1"


def context(role: str, chain: str, key: str, ca: str) -> ssl.SSLContext:
    """Return a context for mutual TLS 1.3."""
    purpose = ssl.PROTOCOL_TLS_CLIENT if role == "client" else ssl.PROTOCOL_TLS_SERVER
    made = ssl.SSLContext(purpose)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.load_cert_chain(chain, key)
    made.load_verify_locations(ca)
    made.verify_mode = ssl.CERT_REQUIRED
    made.set_alpn_protocols([ALPN])
    return made


def client(port: int, made: ssl.SSLContext) -> None:
    """Connect, send some bytes, and wait for a response."""
    with (
        socket.create_connection(("127.0.0.1", port)) as plain,
        made.wrap_socket(plain, server_hostname="127.0.0.1") as secure,
    ):
        secure.sendall(bytes(64))
        assert secure.recv(1)


def server(made: ssl.SSLContext) -> None:
    """Accept one client, and send it a line."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        print_line(f"port {listener.getsockname()[1]}")
        with made.wrap_socket(listener.accept()[0], server_side=True) as secure:
            assert secure.getpeercert()
            print_line("accepted")
            secure.sendall(b"no ZT here\n")


def print_line(text: str) -> None:
    """Print a line for the test, and flush it."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def main() -> None:
    """Run as the client or the server, as the first argument specifies."""
    role, port, chain, key, ca = sys.argv[1:]
    made = context(role, chain, key, ca)
    if role == "client":
        client(int(port), made)
    else:
        server(made)


if __name__ == "__main__":
    main()
