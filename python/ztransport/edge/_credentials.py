"""The types that all authenticators share: credentials, their result, and a cache for it."""

from __future__ import annotations

import base64
import hashlib
import math
from collections import OrderedDict
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final, Generic, NamedTuple, TypeVar

import trio

from ztransport._base.public import public
from ztransport._errors import ConfigurationError, Rejected, error_reply
from ztransport._tls.settings import Identity
from ztransport.edge._calls import Caller
from ztransport.grpc import Status

REMEMBERED_MAX: Final = 8_192
"""Limit of the verified ``authorization`` headers that an authenticator caches."""

Value = TypeVar("Value")


@public("ztransport.edge.authentication")
@dataclass(frozen=True, slots=True)
class ClientCertificate:
    """A client's verified certificate."""

    identity: Identity
    """The certificate's subject alternative names."""
    thumbprint: str
    """The SHA-256 of the certificate's DER form in base64url, as certificate-bound tokens hold it
    (RFC 8705 section 3.1).
    """
    not_after: float = math.inf
    """The certificate's expiry, in seconds since 1970."""


@public("ztransport.edge.authentication")
@dataclass(slots=True, eq=False)
class Shown:
    """The credentials that a client presents with one call."""

    authorization: bytes = field(repr=False)
    """The header ``authorization``; empty if there is none."""
    certificate: ClientCertificate | None
    """The connection's client certificate, or the one that a trusted proxy forwards."""
    turn: trio.Lock = field(default_factory=trio.Lock, repr=False)
    """A lock per connection, which lets only one of its calls at a time run expensive checks."""
    host: str = ""
    """The client's IP address without the port; behind a trusted proxy, the one that it reports."""
    claimed: str = ""
    """The user name of the login, set by an authenticator if that user exists; for the audit log.
    """


@public("ztransport.edge.authentication")
class Proven(NamedTuple):
    """The result of a successful authentication: the caller, and how long that stays valid."""

    caller: Caller
    until: float = math.inf
    """The expiry of the credentials, on Trio's clock."""
    renew_at: float = math.inf
    """The time at which an open stream must be authenticated again, on Trio's clock."""
    is_revoked: Callable[[], bool] = lambda: False
    """Returns whether the credentials were revoked. It is called often and must not block."""
    version: str = ""
    """Identifies which of the user's passwords matched, because a user may have two during a
    change.
    """


class NoKeys(ConfigurationError):
    """A provider's reply has no usable key: a wrong URL, a firewall, or maintenance."""


class Logins(NamedTuple):
    """The ways in which the callers of an edge can authenticate."""

    sources: frozenset[str] = frozenset()
    issuers: frozenset[str] = frozenset()

    def joined(self, other: Logins) -> Logins:
        """Return the union of these logins and ``other``."""
        return Logins(self.sources | other.sources, self.issuers | other.issuers)

    def __str__(self) -> str:
        tokens = (f"tokens of {issuer}" for issuer in self.issuers)
        sources = self.sources - {"token"} if self.issuers else self.sources
        return ", ".join(sorted([*sources, *tokens])) or "none"


LOGINS: Final = ContextVar("logins", default=Logins())  # noqa: B039 - immutable
"""The logins of the edge that runs the current call. Set only if the program adds interceptors.

Such an interceptor may wrap an `Access`. The edge cannot find that `Access` to configure it, so the
`Access` reads the logins here.
"""


def thumbprint_of(der: bytes) -> str:
    """Return the SHA-256 thumbprint of a DER certificate in base64url (RFC 8705)."""
    return base64.urlsafe_b64encode(hashlib.sha256(der).digest()).rstrip(b"=").decode()


@public("ztransport.edge.authentication")
class Remembered(Generic[Value]):
    """An LRU cache with expiry, keyed by ``authorization`` header.

    It stores only the SHA-256 of each header, so that it holds no credentials.
    """

    def __init__(self, count_max: int = REMEMBERED_MAX) -> None:
        self._count_max = count_max
        self._found: OrderedDict[bytes, tuple[float, Value]] = OrderedDict()

    def get(self, header: bytes) -> Value | None:
        """Return the value cached for a header, unless it has expired."""
        key = hashlib.sha256(header).digest()
        if (found := self._found.get(key)) is None:
            return None
        until, value = found
        if until <= trio.current_time():
            del self._found[key]
            return None
        self._found.move_to_end(key)
        return value

    def put(self, header: bytes, value: Value, until: float) -> None:
        """Cache a value for a header until ``until``, on Trio's clock."""
        self._found[hashlib.sha256(header).digest()] = until, value
        if len(self._found) > self._count_max:
            self._found.popitem(last=False)

    def forget(self, header: bytes) -> None:
        """Remove a header's entry, if there is one."""
        self._found.pop(hashlib.sha256(header).digest(), None)


@public("ztransport.edge.authentication")
def refused(text: str) -> Rejected:
    """Return the error for invalid credentials: the client needs new ones."""
    return error_reply(Status.UNAUTHENTICATED, text)
