"""Loopback addresses for servers that tests start."""

import os
import socket


def endpoint(address: str) -> tuple[str, int]:
    """Split ``HOST:PORT`` into the pair that `socket` expects."""
    host, _, port = address.rpartition(":")
    return host, int(port)


def free_port() -> int:
    """Reserve a loopback TCP port for a server that cannot choose its own.

    The port is left in TIME_WAIT. For a minute the kernel then assigns it to no other socket, while
    a server with SO_REUSEADDR can bind it.
    """
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.create_connection(listener.getsockname()),
    ):
        listener.accept()[0].close()
        return listener.getsockname()[1]


def own_loopback() -> str:
    """Return a loopback address of this process alone, so that no other takes a port it frees."""
    return socket.inet_ntoa((0x7F80_0000 | os.getpid()).to_bytes(4))
