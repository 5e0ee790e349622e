"""The gossip codec: typed messages, their encoding, and sealing.

It is for other implementations of docs/protocol/gossip.md. It keeps no protocol state, so the
caller must ensure the following:

- Never seal twice with the same key, sender and counter, which would reuse a nonce. Pick a random
  sender id for every run of a process, count from 1, and do not carry a counter across a fork.
- Accept each counter of a sender only once. `open` does not detect replays.
- Use nothing from a datagram until both `open` and `decode` have succeeded.

Send ``seal(encode(messages), …)``, and read ``decode(open(datagram, …).body)``. Messages are
frozen dataclasses::

    body = gossip.encode([gossip.Ping(seq=7, digest=0)])
    datagram = gossip.seal(body, key=key, cluster="demo", sender=1, counter=1, receiver=2)
    opened = gossip.open(datagram, key=key, cluster="demo", receiver=2)
    print(gossip.decode(opened.body))

Each thread caches up to 8 cluster keys, and 16,384 sender keys derived from them. A key stays in
memory until it is evicted or its thread ends, and is then overwritten.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, Final, Literal, NamedTuple, TypeAlias, TypeVar, final

from ztransport import _ztransport
from ztransport._base.native_dataclass import adopt
from ztransport._cluster.base import encoded, key_bytes
from ztransport._cluster.views import MemberState
from ztransport._errors import ConfigurationError
from ztransport.config import check_range

Kind = Literal["sealed", "hello", "hello_reply"]
"""The kind of a datagram: messages between members, a hello, or a hello reply."""

Cipher = Literal["chacha20-poly1305", "aes-256-gcm"]
"""The AEAD algorithm. All members must use the same."""

DATAGRAM_BYTES_MAX: Final = 8_952
"""The largest datagram that is accepted. By default, members send at most 1,200 bytes."""

ENVELOPE_BYTES: Final = 34
"""The bytes that header and authentication tag add to a body."""

REACH_DATAGRAM: Final = 1
"""In ``Alive.reach``: the member accepts UDP datagrams."""

REACH_STREAM: Final = 2
"""In ``Alive.reach``: the member accepts gossip over connections."""

_T = TypeVar("_T")

_new_tuple: Final = tuple.__new__
"""Builds a named tuple without its own constructor, which is Python code."""


def _native(model: type[_T]) -> type[_T]:
    native = _ztransport.gossip_class(model.__name__)
    # The manual is built with the extension's stub, which has no classes.
    return model if native is None else adopt(model, native)


@final
@_native
@dataclass(frozen=True, slots=True)
class Ping:
    """Requests an `Ack` with the same sequence number."""

    code: ClassVar[int] = 1
    """The type code of this message on the wire."""
    seq: int
    """A 32-bit sequence number, chosen by the sender."""
    digest: int
    """The digest of the sender's view: 64 bits."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Ack:
    """Replies to a ping, or reports that an indirect ping succeeded."""

    code: ClassVar[int] = 2
    """The type code of this message on the wire."""
    seq: int
    """The number of the ping or of the request."""
    digest: int
    """The digest of the sender's view."""


@final
@_native
@dataclass(frozen=True, slots=True)
class PingRequest:
    """Requests that the receiver ping a third member."""

    code: ClassVar[int] = 3
    """The type code of this message on the wire."""
    seq: int
    """A sequence number, chosen by the sender."""
    target: int
    """The id of the member to ping."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Nack:
    """Reports that an indirect ping has had no reply so far."""

    code: ClassVar[int] = 4
    """The type code of this message on the wire."""
    seq: int
    """The number of the request."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Alive:
    """A member's description."""

    code: ClassVar[int] = 5
    """The type code of this message on the wire."""
    sid: int
    """The member's id for this generation: 64 bits, not 0."""
    generation: int
    """The generation, which increases when the member restarts."""
    incarnation: int
    """The incarnation, which increases with each refutation or update: 31 bits."""
    version: int
    """The incarnation in which the member's description, the fields after this one, changed last.
    """
    reach: int
    """The member's transports: `REACH_DATAGRAM`, `REACH_STREAM` or both."""
    installed: int
    """The newest key epoch that the member holds, modulo 256."""
    ready: int
    """The newest key epoch that the member has seen all other members hold."""
    address: str
    """The member's IP address and port."""
    name: str
    """The member's name: 1 to 255 bytes of UTF-8."""
    properties: Mapping[str, bytes] = field(default_factory=dict, hash=False)
    """The member's properties: at most 768 bytes encoded, with 3 bytes of overhead per pair."""


@dataclass(frozen=True, slots=True)
class _Rumour:
    """The fields that all rumours share."""

    sid: int
    """The id of the member that the rumour is about."""
    incarnation: int
    """The member's incarnation at that time; in a refutation, its new one."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Suspect(_Rumour):
    """A member did not reply to a probe."""

    code: ClassVar[int] = 6
    """The type code of this message on the wire."""
    accuser: int
    """The id of the member whose probe failed."""
    health: int
    """The accuser's local health score at that time; 0 is healthy."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Dead(_Rumour):
    """A member did not refute in time."""

    code: ClassVar[int] = 7
    """The type code of this message on the wire."""
    reporter: int
    """The id of the member whose suspicion timed out."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Left(_Rumour):
    """A member left gracefully."""

    code: ClassVar[int] = 8
    """The type code of this message on the wire."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Refute(_Rumour):
    """A member is alive, and its description has not changed."""

    code: ClassVar[int] = 9
    """The type code of this message on the wire."""
    version: int
    """The incarnation in which its description changed last."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Digest:
    """A digest of the sender's member list. The receiver replies with the entries that differ.

    Members are hashed into 256 buckets, each with a 64-bit digest. One message carries half of
    every bucket's digest.
    """

    code: ClassVar[int] = 10
    """The type code of this message on the wire."""
    half: int
    """Which half of each bucket's digest this message carries: 0 for the lower 32 bits, 1 for the
    upper.
    """
    buckets: bytes
    """The 256 half digests, one per bucket, each as 4 bytes in little-endian order."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Part:
    """Marks a datagram as part of the response to a `Digest`.

    The messages that follow it in the datagram are not gossiped further.
    """

    code: ClassVar[int] = 11
    """The type code of this message on the wire."""
    last: bool
    """Whether this is the last datagram of the response."""
    more: bool
    """Whether the response was truncated."""


class Summary(NamedTuple):
    """One member's state in a response to a digest."""

    sid: int
    """The member's id."""
    state: MemberState
    """The member's state in the sender's view."""
    incarnation: int
    """The member's incarnation in the sender's view."""
    version: int
    """The incarnation in which the member's description changed last."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Summaries:
    """The states of the members in the buckets whose digests differ."""

    code: ClassVar[int] = 12
    """The type code of this message on the wire."""
    members: Sequence[Summary]
    """One summary per member."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Want:
    """Requests the descriptions of members."""

    code: ClassVar[int] = 13
    """The type code of this message on the wire."""
    sids: Sequence[int]
    """The ids of those members."""


@final
@_native
@dataclass(frozen=True, slots=True)
class Hello:
    """The first message to an address whose member is unknown."""

    code: ClassVar[int] = 14
    """The type code of this message on the wire."""
    generation: int
    """The sender's generation."""
    name: str
    """The sender's name."""


@final
@_native
@dataclass(frozen=True, slots=True)
class HelloReply:
    """Replies to a `Hello`."""

    code: ClassVar[int] = 15
    """The type code of this message on the wire."""
    echo: int
    """The datagram counter of the `Hello` that this replies to."""
    status: int
    """The result.

    - 0: the sender may join.
    - 1: the sender's generation has ended, so it must start a new one.
    - 2: the sender's key is retired, so it must use the next.
    - 3: the replying member has the same name as the sender.
    """
    generation: int
    """The highest generation that the replying member knows for the sender's name under another
    member id, or 0.
    """


Message: TypeAlias = (
    Ping | Ack | PingRequest | Nack | Alive | Suspect | Dead | Left | Refute | Digest | Part
    | Summaries | Want | Hello | HelloReply
)  # fmt: skip


class Opened(NamedTuple):
    """An authenticated and decrypted datagram."""

    kind: Kind
    """The kind of datagram."""
    epoch: int
    """The epoch of the key that sealed it."""
    sender: int
    """The sender's id."""
    counter: int
    """The sender's counter. Accept each value only once."""
    body: bytes
    """The decrypted body, which `decode` has yet to validate."""


def encode(messages: Iterable[Message]) -> bytes:
    """Return the body that holds messages in their order.

    Raises `ConfigurationError` for a field out of its range and `LimitExceeded` for a body that
    fits no datagram. (docs/protocol/gossip.md, G-11 to G-14)
    """
    return _ztransport.gossip_encode(messages, encoded)


def decode(body: bytes) -> list[Message]:
    """Return the messages of a body, skipping unknown types.

    The whole body is validated first. Raises `ProtocolError` for the first violation.
    """
    return _ztransport.gossip_decode(body, Summary)


def seal(
    body: bytes,
    *,
    key: bytes | None,
    cluster: str,
    sender: int,
    counter: int,
    receiver: int,
    epoch: int = 0,
    kind: Kind = "sealed",
    cipher: Cipher = "chacha20-poly1305",
) -> bytes:
    """Return a datagram with ``body`` sealed for ``receiver``, which is 0 for a hello.

    ``key`` is the cluster key of ``epoch``: 32 bytes, or `None` for plaintext. ``sender`` is a
    nonzero 64-bit id. ``counter`` is 1 to 2^48 - 1 and must increase with every datagram of that
    sender. Raises `ConfigurationError` or `LimitExceeded`. (docs/protocol/gossip.md, G-1 to G-5)
    """
    if type(key) is not bytes and key is not None:
        key = key_bytes(key)
    try:
        return _ztransport.gossip_seal(
            body, key, cluster, sender, counter, receiver, epoch, kind, cipher
        )
    except (TypeError, OverflowError, ConfigurationError) as error:
        refusal = error
    # The ranges are checked only after a failure, to name the bad argument, because the checks cost
    # more than sealing.
    check_range("sender", sender, 1, 2**64 - 1)
    check_range("counter", counter, 1, 2**48 - 1)
    check_range("receiver", receiver, 0, 2**64 - 1)
    check_range("epoch", epoch, 0, 255)
    raise refusal


def open(  # noqa: A001 the word of the field
    datagram: bytes,
    *,
    key: bytes | None,
    cluster: str,
    receiver: int,
    epoch: int = 0,
    cipher: Cipher = "chacha20-poly1305",
) -> Opened:
    """Authenticate and decrypt a datagram for ``receiver``, which is 0 for a hello.

    Raises `ProtocolError` if it is forged, sealed for another member, cluster or epoch, or
    plaintext where a sealed one is expected or the reverse. Do not respond to such a datagram.
    """
    if type(key) is not bytes and key is not None:
        key = key_bytes(key)
    fields = _ztransport.gossip_open(datagram, key, cluster, receiver, epoch, cipher)
    return _new_tuple(Opened, fields)
