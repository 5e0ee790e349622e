"""The one parser of ``host:port``. Each caller words its own error."""

from __future__ import annotations

import ipaddress
import re
from typing import Final, NamedTuple

PORT_MAX: Final = 65_535

_HOST_AND_PORT: Final = re.compile(r"(?:\[([^\s/@,\[\]]+)\]|([^\s/@,\[\]]+)):0*(\d{1,5})")


class Address(NamedTuple):
    """A host, without brackets, and a port. As text it is ``host:port`` or ``[v6]:port``."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse(text: str) -> Address | None:
    """Split ``host:port``; `None` for anything else. The port may be 0.

    An IPv6 address needs no brackets, because the last number is always the port.
    """
    if (found := _HOST_AND_PORT.fullmatch(text.strip())) is None:
        return None
    host, port = found[1] or found[2], int(found[3])
    is_host = is_ip(host) if ":" in host else host.isprintable()
    return Address(host, port) if is_host and port <= PORT_MAX else None


def is_unix(text: str) -> bool:
    """Whether ``text`` is ``unix:path``."""
    return text.startswith("unix:") and text != "unix:"


def is_ip(host: str) -> bool:
    """Whether ``host`` is an IP address, which needs no lookup."""
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
