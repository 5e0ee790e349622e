"""Name resolution. The event loop does it, so that the engine need not block."""

from __future__ import annotations

import functools
import socket
from typing import TYPE_CHECKING, Any

from ztransport._errors import ConfigurationError, ListenFailed
from ztransport._formats import addresses

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ztransport._ztransport import PeerRef


def is_defined_in(function: object, package: str) -> bool:
    """Whether a loop's resolver is its own, and not a program's replacement or wrapper."""
    module: str = getattr(function, "__globals__", {}).get("__name__", "")
    return module.partition(".")[0] == package


def blocking_lookup(host: str | bytes, port: int, hints: dict[str, int]) -> Callable[[], list[Any]]:
    """Return the call of `socket.getaddrinfo` for a thread to make."""
    # Pass the hints by position, as both loops do to a program's replacement of that function.
    rest = [hints.get(name, 0) for name in ("family", "type", "proto", "flags")]
    return functools.partial(socket.getaddrinfo, host, port, *rest)


async def resolve_for_engine(
    peer_ref: PeerRef, look_up: Callable[[], Awaitable[list[Any]]]
) -> None:
    """Run a name lookup, and report its addresses or its error to the engine.

    A resolver raises more than `OSError`: `UnicodeError` for a name such as ``a..b``, or anything
    if the program has installed its own. Any such error fails only this lookup.
    """
    try:
        peer_ref.resolved([_formatted(*entry[4]) for entry in await look_up()])
    except Exception as error:
        peer_ref.resolved([], str(error) or type(error).__name__)


async def places(address: str, look_up: Callable[[str, int], Awaitable[list[Any]]]) -> list[str]:
    """Resolve ``host:port`` to one or more numeric addresses. IP and Unix addresses need no lookup.

    Raises `ListenFailed` for an unknown name, the same error as for any address that a node cannot
    bind.
    """
    parsed = None if addresses.is_unix(address) else addresses.parse(address)
    if parsed is None or addresses.is_ip(parsed.host):
        return [engine_form(address)]
    try:
        found = [entry[4] for entry in await look_up(*parsed)]
    except Exception as error:
        text = f"the name in {address} is not known: {error}; correct it, or give an IP address"
        failure = ListenFailed(text)
        failure.errno = getattr(error, "errno", None)
        raise failure from None
    return [_formatted(*place) for place in found]


def engine_form(address: str) -> str:
    """Spell an address as the engine needs it: IPv6 in brackets, and its zone as an index.

    Raises `ConfigurationError` if the zone is no interface. The engine reports other mistakes.
    """
    if addresses.is_unix(address) or (parsed := addresses.parse(address)) is None:
        return address
    ip, _, zone = parsed.host.partition("%")
    if not zone or zone.isdecimal() or ":" not in ip:
        return str(parsed)
    try:
        return f"[{ip}%{socket.if_nametoindex(zone)}]:{parsed.port}"
    except (OSError, ValueError):
        known = ", ".join(name for _, name in socket.if_nameindex())
        text = f"the zone in {address!r} is not a network interface here: use one of {known}"
        raise ConfigurationError(text) from None


def _formatted(ip: str, port: int, _flow: int = 0, zone: int = 0) -> str:
    """Format a socket address as ``ip:port`` or ``[v6%zone]:port``."""
    if zone:
        ip = f"{ip.partition('%')[0]}%{zone}"
    return engine_form(str(addresses.Address(ip, port)))
