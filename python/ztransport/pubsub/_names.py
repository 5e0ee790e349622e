"""A subscriber's identity at the broker, and the rule that a name has one reader at a time."""

from __future__ import annotations

import itertools
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final, NamedTuple

import ztransport as zt
from ztransport._backends import base
from ztransport._broker import wire
from ztransport.pubsub._source import PAUSE_SECONDS_MIN, Server, encoded, node_of, now, token_of

_NAME_BYTES_MAX: Final = 255
"""The maximum length of ``NODE_ID#NAME``, which is the longest that a broker can declare."""

_CLOSING_SECONDS: Final = 1.0
"""How long `subscribe` waits for an earlier call with the same name to end before it raises. That
call may just have been cancelled.
"""


class _Claim(NamedTuple):
    """What a running `subscribe` call reads. Without a partition, it reads all."""

    server: Server
    partition: str | None

    def overlaps(self, other: _Claim) -> bool:
        partitions = {self.partition, other.partition}
        return self.server is other.server and (None in partitions or len(partitions) == 1)


_claim_numbers: Final = itertools.count(1)
_claims: Final[dict[tuple[object, bytes, str], dict[int, _Claim]]] = {}
"""The running `subscribe` calls, by node, topic and name, and then by their numbers."""


def choose_name(name: object, *, durable: bool) -> str:
    """Return the NAME in ``NODE_ID#NAME``: empty by default, and random unless ``durable``."""
    if not isinstance(name, str | None):
        raise zt.ConfigurationError(f"name must be a str, not {type(name).__name__}")
    if name and not durable:
        raise zt.ConfigurationError("a name keeps an offset: give name or durable=False, not both")
    if not durable:
        return os.urandom(8).hex()
    return name or ""


@asynccontextmanager
async def claim(
    server: Server, topic: str, name: str, partition: object
) -> AsyncIterator[dict[str, bytes]]:
    """Reserve a subscriber's name during the block, and yield the metadata that identifies it.

    A second `subscribe` call with this name through the same server is refused here. Only a broker
    can tell whether two different servers lead to it. So the metadata lists the name's open calls
    through other servers, and a broker that serves one of those refuses this call.
    """
    identity = {wire.SUBSCRIBER_KEY: _full_name(server, name)} if name else {}
    key = token_of(server) or server, encoded(topic), name
    wanted = _Claim(server, None if partition is None else str(partition))
    deadline = now() + _CLOSING_SECONDS
    while any(map(wanted.overlaps, _claims.get(key, {}).values())):
        if now() >= deadline:
            raise _taken(topic, name)
        await base.running().sleep(PAUSE_SECONDS_MIN)
    number, claims = next(_claim_numbers), _claims.setdefault(key, {})
    if token := token_of(server):
        others = [other for other in claims if claims[other].server is not server]
        numbers = (*others[: wire.OPEN_READERS_MAX - 1], number)
        identity[wire.READER_KEY] = wire.ReaderId(token, number, numbers).encode()
    claims[number] = wanted
    try:
        yield identity
    finally:
        del claims[number]
        if not claims:
            del _claims[key]


def _taken(topic: str, name: str) -> zt.ConfigurationError:
    reader = f"the subscriber {name!r}" if name else "this node"
    return zt.ConfigurationError(
        f"{reader} already reads {topic!r}: give each subscriber its own name=, or pass"
        " durable=False if it needs no messages after its block"
    )


def _full_name(server: Server, name: str) -> bytes:
    if (node := node_of(server)) is None:
        raise zt.NotSupported(
            "name= and durable=False need a peer that an open node has dialled: use node.connect"
        )
    full_name = f"{node.node_id}{wire.SEPARATOR}{name}".encode()
    if len(full_name) > _NAME_BYTES_MAX:
        raise zt.ConfigurationError(
            f"the node id and the name must have fewer than {_NAME_BYTES_MAX} bytes together"
        )
    return full_name
