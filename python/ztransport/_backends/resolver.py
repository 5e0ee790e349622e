"""Name resolution. The event loop does it, so that the engine never blocks."""

from __future__ import annotations

import ipaddress
import re
import socket
from typing import TYPE_CHECKING, Any

from ztransport._errors import ConfigurationError, ListenFailed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ztransport._ztransport import Seed


async def answer(seed: Seed, look_up: Callable[[], Awaitable[list[Any]]]) -> None:
    """Tell the engine what a look-up has found, or why it found nothing.

    A resolver raises more than `OSError`: `UnicodeError` for a name such as ``a..b``, and the
    program may have a resolver of its own. That ends this one look-up and nothing else.
    """
    try:
        seed.resolved([_written(*entry[4]) for entry in await look_up()])
    except Exception as error:
        seed.resolved([], str(error) or type(error).__name__)


async def places(address: str, look_up: Callable[[str, int], Awaitable[list[Any]]]) -> list[str]:
    """Return the addresses without a name that stand for one a program gave, never none.

    Raises `ListenFailed` if its name is not known: a node has one error for all it cannot bind.
    """
    host, _, port = address.rpartition(":")
    if not host or address.startswith("unix:") or not port.isdecimal() or _is_ip(host):
        return [with_zone_index(address)]
    try:
        found = [entry[4] for entry in await look_up(host, int(port))]
    except Exception as error:
        text = f"the name in {address} is not known: {error}; correct it, or give an IP address"
        failure = ListenFailed(text)
        failure.errno = getattr(error, "errno", None)
        raise failure from None
    return [_written(*place) for place in found]


def with_zone_index(address: str) -> str:
    """Replace the interface name in ``[fe80::1%eth0]:9000`` by its index, as the engine needs it.

    Raises `ConfigurationError` if there is no such interface.
    """
    found = re.fullmatch(r"\[([^%]+)%(.+)\]:(\d+)", address)
    if found is None or found[2].isdecimal():
        return address
    ip, zone, port = found.groups()
    try:
        return f"[{ip}%{socket.if_nametoindex(zone)}]:{port}"
    except (OSError, ValueError):
        known = ", ".join(name for _, name in socket.if_nameindex())
        text = f"the zone in {address!r} is not a network interface here: use one of {known}"
        raise ConfigurationError(text) from None


def _written(ip: str, port: int, _flow: int = 0, zone: int = 0) -> str:
    """Write a socket address as text."""
    if zone:
        ip = f"{ip.partition('%')[0]}%{zone}"
    return with_zone_index(f"[{ip}]:{port}") if ":" in ip else f"{ip}:{port}"


def _is_ip(host: str) -> bool:
    try:
        ipaddress.ip_address(host.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True
