"""Removes the headers in which a client could describe itself, so that only the edge does."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from ztransport.edge._calls import CALLER, CALLER_ORIGIN
from ztransport.edge.authentication._proxy import FORWARDED_FOR

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from ztransport.edge._calls import Call

_ORDINARY_MAX: Final = 1_024
_NAME_LENGTH_MAX: Final = 128
"""The longest header name that `_ordinary` caches. Clients choose the names, so it is bounded."""

_FROM_PROXY: Final = ("x-forwarded-host", "x-forwarded-proto", "x-forwarded-port")
"""The headers with the address that the client has dialled. Only a trusted proxy may send them."""


def matcher(patterns: Iterable[str]) -> Callable[[str], object]:
    """Return a test for header names. Like many servers, it ignores case and reads _ as -."""
    return re.compile(re.sub(r"\\?[-_]", "[-_]", "|".join(patterns)), re.IGNORECASE).fullmatch


_describes_client: Final = matcher(
    (
        *(CALLER, CALLER_ORIGIN, "x-identity"),
        *("forwarded", "x-forwarded-.*", "x-real-ip"),
        *("client-cert", "client-cert-chain", "x-client-cert"),
    )
)


_ordinary: Final[set[str]] = set()
"""A cache of header names that do not describe the client. Most calls have no other names."""


class _Claim(bytes):
    """The value that a client has sent in the identity header `name`.

    An equal value that the edge's authentication writes is plain bytes, and so differs from it. The
    mark is on the value, so that it survives a copy of the call or of its metadata.
    """

    name: str


def mark_claims(metadata: dict[str, bytes]) -> dict[str, bytes]:
    """Mark the client's identity headers in place. Authentication may still need to read them."""
    if _ordinary.issuperset(metadata):
        return metadata
    if len(_ordinary) >= _ORDINARY_MAX:
        _ordinary.clear()
    for name in metadata.keys() - _ordinary:
        if _describes_client(name):
            metadata[name] = claim = _Claim(metadata[name])
            claim.name = name
        elif len(name) <= _NAME_LENGTH_MAX:
            _ordinary.add(name)
    return metadata


def drop_claims(call: Call) -> None:
    """Remove the client's identity headers, and put its real address into ``x-forwarded-for``.

    A value that the edge's authentication has written is not the client's, and stays.
    """
    if _ordinary.issuperset(call.metadata):
        return
    for name in call.metadata.keys() - _ordinary:
        value = call.metadata[name]
        if not isinstance(value, _Claim) or value.name != name:
            continue
        if name == FORWARDED_FOR:
            set_forwarded_for(call)
        elif not (call._is_from_proxy and name in _FROM_PROXY):
            del call.metadata[name]


def set_forwarded_for(call: Call) -> None:
    """Set ``x-forwarded-for`` to the address that a trusted proxy reports, or to the peer's."""
    peer = call.peer.address or ""
    host = "" if peer.startswith("unix:") else peer.rpartition(":")[0].strip("[]")
    if address := call.details.get("client_address") or host:
        call.metadata[FORWARDED_FOR] = str(address).encode()
    else:
        call.metadata.pop(FORWARDED_FOR, None)
