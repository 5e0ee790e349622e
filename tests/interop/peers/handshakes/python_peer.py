"""Python's own `ssl`, on the OpenSSL it was built with."""

from __future__ import annotations

import socket
import ssl
import sys

ALPN = "zt/1"


def context(role: str, chain: str, key: str, ca: str) -> ssl.SSLContext:
    """TLS 1.3 with a certificate, from both sides."""
    purpose = ssl.PROTOCOL_TLS_CLIENT if role == "client" else ssl.PROTOCOL_TLS_SERVER
    made = ssl.SSLContext(purpose)
    made.minimum_version = ssl.TLSVersion.TLSv1_3
    made.load_cert_chain(chain, key)
    made.load_verify_locations(ca)
    made.verify_mode = ssl.CERT_REQUIRED
    made.set_alpn_protocols([ALPN])
    return made


def client(port: int, made: ssl.SSLContext) -> None:
    """Dial, and wait for an answer."""
    with (
        socket.create_connection(("127.0.0.1", port)) as plain,
        made.wrap_socket(plain, server_hostname="127.0.0.1") as secure,
    ):
        secure.sendall(bytes(64))
        assert secure.recv(1)


def server(made: ssl.SSLContext) -> None:
    """Take one dialer."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        tell(f"port {listener.getsockname()[1]}")
        with made.wrap_socket(listener.accept()[0], server_side=True) as secure:
            assert secure.getpeercert()
            tell("accepted")
            secure.sendall(b"no ZT here\n")


def tell(text: str) -> None:
    """Say something to whoever started this."""
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def main() -> None:
    """Play the role that is asked for."""
    role, port, chain, key, ca = sys.argv[1:]
    made = context(role, chain, key, ca)
    if role == "client":
        client(int(port), made)
    else:
        server(made)


if __name__ == "__main__":
    main()
