"""Benchmarks `ztransport.gossip`."""

import secrets

from comparisons.contenders.codec import SID, Codec
from ztransport import gossip

KEY = secrets.token_bytes(32)


def _write(messages: list[gossip.Message], counter: int) -> bytes:
    body = gossip.encode(messages)
    return gossip.seal(body, key=KEY, cluster="bench", sender=SID, counter=counter, receiver=2)


def _read(datagram: bytes) -> list[gossip.Message]:
    return gossip.decode(gossip.open(datagram, key=KEY, cluster="bench", receiver=2).body)


CONTENDER = Codec(gossip.Ping, gossip.Suspect, gossip.Alive, _write, _read)
