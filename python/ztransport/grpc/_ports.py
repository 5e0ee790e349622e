"""Binds listeners to addresses in grpcio's syntax."""

from __future__ import annotations

import errno
import socket
from typing import Final

from ztransport._errors import ConfigurationError
from ztransport._formats import addresses
from ztransport._ztransport import Listener

WILDCARDS: Final = frozenset({"::", "0.0.0.0"})  # noqa: S104 - the caller has asked for it
MISSING_FAMILY: Final = frozenset({errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL})


class BindError(ConfigurationError, RuntimeError):
    """An address cannot be bound. grpcio raises `RuntimeError` for that."""


def listen(address: str, *, reuse_port: bool) -> tuple[list[Listener], int]:
    """Return the sockets of an address, and their port. Raises `BindError`."""
    scheme, _, path = address.partition(":")
    try:
        if scheme in {"unix", "unix-abstract"}:
            path = path.removeprefix("//") if scheme == "unix" else f"\0{path}"
            # A Unix socket has no port. Report 1 as grpcio does, because 0 means failure there.
            return [Listener(f"unix:{path}", False)], 1
        listeners = _listen_tcp(address, reuse_port)
    except (ConfigurationError, OSError, UnicodeError) as error:
        raise BindError(f"Failed to bind to address {address}: {error}") from None
    return listeners, _port(listeners[0])


def _listen_tcp(address: str, reuse_port: bool) -> list[Listener]:
    """Bind every address of a host to one port. A wildcard host means both IPv4 and IPv6."""
    # A port without a host, with or without its colon, is a wildcard too.
    parsed = addresses.parse(address) or addresses.parse(f"[::]:{address.removeprefix(':')}")
    if parsed is None:
        raise OSError("write host:port, [v6]:port, unix:path or unix-abstract:name")
    host, port = parsed
    listeners: list[Listener] = []
    failure = OSError("the name has no address")
    for ip in ("[::]", "0.0.0.0") if host in WILDCARDS else _resolve(host):  # noqa: S104
        try:
            number = _port(listeners[0]) if listeners else port
            listeners.append(Listener(f"{ip}:{number}", reuse_port))
        except OSError as error:
            if error.errno not in MISSING_FAMILY:
                listeners.clear()
                raise
            failure = error
        if listeners and host in WILDCARDS:
            break
    if not listeners:
        raise failure
    return listeners


def _resolve(host: str) -> list[str]:
    found = (entry[4] for entry in socket.getaddrinfo(host, None, type=socket.SOCK_STREAM))
    return list(dict.fromkeys(f"[{at[0]}%{at[3]}]" if len(at) == 4 else f"{at[0]}" for at in found))


def _port(listener: Listener) -> int:
    return int(listener.address.rpartition(":")[2])
