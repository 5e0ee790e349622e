"""The baseline for large arrays: blocking sockets and `ssl`, no framing, a one-byte reply."""

from __future__ import annotations

import socket
from collections.abc import Callable

from comparisons.contenders import blocking
from comparisons.contenders.protocol import PARTS, Config, Sample, array


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve one connection after another until the process is ended."""
    context, target = config.server_context(), memoryview(array(PARTS))
    with socket.create_server((config.host, 0)) as listener:
        ready(listener.getsockname()[1])
        while True:
            plain = listener.accept()[0]
            with context.wrap_socket(plain, server_side=True) if context else plain as connection:
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while _fill(connection, target):
                    connection.sendall(b".")


def _fill(connection: socket.socket, target: memoryview) -> bool:
    """Read from the connection until `target` is full; return False if it closes first."""
    filled = 0
    while filled < len(target) and (count := connection.recv_into(target[filled:])):
        filled += count
    return filled == len(target)


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    context, source = config.client_context(), array(config.work)
    plain = socket.create_connection((config.host, config.port))
    with (
        context.wrap_socket(plain, server_hostname=config.host) if context else plain as connection
    ):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def call() -> None:
            connection.sendall(source)
            if not connection.recv(1):
                raise ConnectionError("the server has closed the connection")

        return blocking.measure_calls(config, call)
