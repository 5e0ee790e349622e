"""Gossip's messages as msgspec's frozen structs in MessagePack, sealed by cryptography.

It keeps a key for each sender, authenticates as many bytes as gossip does, and checks types as it
decodes. It does not check ranges, parse addresses or sort properties.
"""

import secrets
import struct

import msgspec
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from comparisons.contenders.codec import SID, Codec


class _Ping(msgspec.Struct, frozen=True, array_like=True, tag=1):
    seq: int
    digest: int


class _Suspect(msgspec.Struct, frozen=True, array_like=True, tag=6):
    sid: int
    incarnation: int
    accuser: int
    health: int


class _Alive(msgspec.Struct, frozen=True, array_like=True, tag=5):
    sid: int
    generation: int
    incarnation: int
    version: int
    reach: int
    installed: int
    ready: int
    address: str
    name: str
    properties: dict[str, bytes]


_Message = _Ping | _Suspect | _Alive

HEADER = struct.Struct("<HQQ")
"""A version, the sender and the counter. The last 12 bytes are the nonce."""
CLUSTER_AND_RECEIVER = bytes(24)
KEYS = {SID: ChaCha20Poly1305(secrets.token_bytes(32))}

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[_Message]).decode


def _write(messages: list[_Message], counter: int) -> bytes:
    header = HEADER.pack(1, SID, counter)
    return header + KEYS[SID].encrypt(header[6:], _encode(messages), header + CLUSTER_AND_RECEIVER)


def _read(datagram: bytes) -> list[_Message]:
    header = datagram[:18]
    key = KEYS[HEADER.unpack(header)[1]]
    return _decode(key.decrypt(header[6:], datagram[18:], header + CLUSTER_AND_RECEIVER))


CONTENDER = Codec(_Ping, _Suspect, _Alive, _write, _read)
