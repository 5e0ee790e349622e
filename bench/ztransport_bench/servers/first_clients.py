"""Lets a few clients come and go before a new server is measured, as they have at any real one.

glibc maps each large buffer anew until it has freed one. asyncio and uvloop read into such buffers,
and free the first when a connection ends. Until then each read costs two page faults, which added
a fifth to uvicorn's CPU time: in plaintext under asyncio, and with TLS under uvloop.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Sequence
from contextlib import suppress

CLIENTS = 8
"""More than one, since a server may have several processes."""
TIMEOUT_S = 1.0


def come_and_go(
    listener: tuple[str, int], certificate_and_key: Sequence[str], await_accept: Callable[[], None]
) -> None:
    """Open and close some connections, with TLS if there is a certificate. They send no data.

    `await_accept` returns once the server has accepted all connections so far.
    """
    context = _context(*certificate_and_key) if certificate_and_key else None
    for _ in range(CLIENTS):
        try:
            with socket.create_connection(listener, TIMEOUT_S) as connection:
                await_accept()
                if context:
                    # A simple server would not survive a broken handshake.
                    with (
                        context.wrap_socket(connection) as secured,
                        suppress(ssl.SSLError, ConnectionError),
                    ):
                        secured.unwrap()
        except OSError:  # The verification explains what is wrong, if anything.
            break
    await_accept()  # With TCP_DEFER_ACCEPT, a connection is queued only once it has data or ends.


def _context(certificate: str, key: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.load_cert_chain(certificate, key)
    return context
