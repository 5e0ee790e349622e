"""The interceptor that identifies the caller, and the authenticator of certificates."""

from __future__ import annotations

import logging
import math
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, get_args, runtime_checkable
from weakref import WeakKeyDictionary

import trio

import ztransport as zt
from ztransport._base.public import public
from ztransport._errors import Rejected, error_reply
from ztransport._tls.settings import Identity
from ztransport.config import check_several
from ztransport.edge import _watched
from ztransport.edge._calls import ANONYMOUS, Call, Caller, Proceed, Proof, PublicCaller, Source
from ztransport.edge._credentials import (
    LOGINS,
    ClientCertificate,
    Logins,
    NoKeys,
    Proven,
    Shown,
    refused,
    thumbprint_of,
)
from ztransport.edge._misconfiguration import needing
from ztransport.edge._revocation import Guard
from ztransport.edge.authentication._client_headers import matcher, set_forwarded_for
from ztransport.edge.authentication._foreign_tokens import ForeignTokens
from ztransport.edge.authentication._ignored_credentials import IgnoredCredentials
from ztransport.edge.authentication._outages import Monitored
from ztransport.edge.authentication._proxy import FORWARDED_FOR, Proxy
from ztransport.grpc import Status

if TYPE_CHECKING:
    from ztransport.edge.authentication._provider import Provider

_RECENT_MAX: Final = 16
"""Limit of the accepted ``authorization`` headers that are cached per connection."""

_OWN_SOURCE: Final = "the program's own authenticator"

_PROXY_EXPIRED: Final = "It is the proxy's own, so renew that, and let the proxy reconnect"

_logger = logging.getLogger("ztransport.edge")


@runtime_checkable
class _HasUsers(Protocol):
    """An authenticator with a list of users, whose names take precedence over LDAP users'."""

    def has_user(self, name: str) -> bool: ...


@public("ztransport.edge.authentication")
class Authenticator(Protocol):
    """Verifies one kind of credentials."""

    @property
    def accepts(self) -> str:
        """A description of the credentials that it accepts, for error messages."""

    async def authenticate(self, shown: Shown) -> Proven | None:
        """Return the caller, or None if this authenticator does not recognise the credentials.

        Raises `Rejected`: ``UNAUTHENTICATED`` if they are permanently invalid, such as an expired
        token, and ``UNAVAILABLE`` if it cannot be verified now.
        """

    async def check(self) -> None:
        """Look for mistakes in the configuration before the first call.

        Raises `ConfigurationError`. An unreachable service is logged as a warning.
        """


@public("ztransport.edge.authentication")
class Authentication:
    """The interceptor that sets ``call.caller``.

    It removes the header ``authorization`` and the headers of ``proxies`` from every call, so that
    they are not forwarded. A client that sends ``authorization`` is authenticated by that header
    alone, and its certificate does not name it. A header ``x-forwarded-for`` is replaced by the
    client's address as the edge knows it.

    An interceptor that replaces this one can still read the client's ``caller`` and the like, which
    the edge drops afterwards. To forward one that you have verified, set it to a copy:
    ``call.metadata[name] = bytes(call.metadata[name])``.

    A stream ends with ``UNAVAILABLE`` when the token that opened it expires. Clients then open it
    again with a new token. It ends with ``UNAUTHENTICATED`` when its user is removed, its password
    changed, its token's signing key withdrawn, or its client certificate has expired.
    """

    def __init__(
        self, authenticators: Iterable[Authenticator], *, proxies: Iterable[Proxy] = ()
    ) -> None:
        check_several("authenticators", authenticators)
        check_several("proxies", proxies)
        self._authenticators = tuple(authenticators)
        self._files: list[_HasUsers] = self._select(lambda given: isinstance(given, _HasUsers))
        self._proxies = tuple(proxies)
        self._proxy_headers = {header for proxy in self._proxies for header in proxy.headers}
        addresses = {proxy.address_header for proxy in self._proxies} - {"", FORWARDED_FOR}
        self._configured_headers = self._proxy_headers | addresses
        self._resembles_proxy_header = matcher(map(re.escape, self._configured_headers))
        # Cache results per connection only if all authenticators are this package's own. A user's
        # class may decide differently for the same header later, without signalling an expiry or
        # revocation.
        kinds = set(map(type, self._authenticators))
        self._may_reuse = all("_is_reusable" in vars(kind) for kind in kinds)
        self._connections: WeakKeyDictionary[zt.Peer, _Connection] = WeakKeyDictionary()
        self._watched_files = _watched.files_of(self._authenticators)
        found = self._select(partial(_is_from, "tokens"))
        self._providers: list[Provider] = [tokens._provider for tokens in found]
        counts = Counter(provider.issuer for provider in self._providers)
        self._alternatives = [tokens for tokens in found if counts[tokens._provider.issuer] > 1]
        """The `Tokens` that share their issuer with another, which may accept what one refuses."""
        self._directories: list[Monitored] = self._select(partial(_is_from, "directory"))
        self._foreign = ForeignTokens()
        self._ignored = IgnoredCredentials(self._proxies)
        self._logins = self._find_logins()
        self._reads_certificates = Certificates in kinds

    def _select(self, is_wanted: Callable[[Authenticator], bool]) -> list[Any]:
        return list(filter(is_wanted, self._authenticators))

    @property
    def problem(self) -> str:
        """The reason why nobody can log in; empty once any provider or directory has answered."""
        issuers = [provider.issuer for provider in self._providers if not provider.has_had_keys]
        outages = (directory._outages for directory in self._directories)
        urls = [outage.url for outage in outages if not outage.has_answered]
        if len(issuers) + len(urls) < len(self._authenticators) or self._has_naming_proxy():
            return ""
        reasons = [f"the directory {url} has not answered yet" for url in urls]
        if issuers:
            reasons.insert(0, f"there are no keys of {', '.join(dict.fromkeys(issuers))} yet")
        return f"nobody can log in: {', and '.join(reasons)}" if reasons else ""

    def _has_naming_proxy(self) -> bool:
        return any(proxy.identity_header for proxy in self._proxies)

    def _find_logins(self) -> Logins:
        """Return the ways to log in. A program's own authenticators count as one more."""
        named = (getattr(authenticator, "source", None) for authenticator in self._authenticators)
        sources = {str(name) if name in get_args(Source) else _OWN_SOURCE for name in named}
        sources |= {"proxy"} if self._has_naming_proxy() else set()
        issuers = {provider.issuer for provider in self._providers}
        return Logins(frozenset(sources), frozenset(issuers))

    async def check(self) -> None:
        """Check every authenticator; see `Authenticator.check`.

        A provider that replies without keys is only a warning if there is another way to log in.
        """
        errors = []
        for authenticator in self._authenticators:
            try:
                await authenticator.check()
            except NoKeys as error:
                errors.append(error)
        if errors and self.problem and not self._directories:
            raise errors[0]
        for failure in errors:
            _logger.warning("%s. Its tokens are refused until it serves its keys", failure)

    async def __call__(self, call: Call, proceed: Proceed) -> bytes:
        """Set the caller and continue the call, or raise `Rejected`."""
        token = LOGINS.set(LOGINS.get().joined(self._logins))
        try:
            return await self._intercept(call, proceed)
        finally:
            LOGINS.reset(token)  # A task whose context has changed is costly to reuse.

    def _intercept(self, call: Call, proceed: Proceed) -> Awaitable[bytes]:
        if (connection := self._connections.get(call.peer)) is None:
            connection = self._connections[call.peer] = self._connection(call.peer)
        if self._proxies:
            self._read_proxy_headers(call, connection)
        if FORWARDED_FOR in call.metadata:
            set_forwarded_for(call)
        if (login := self._recent(call, connection)) is None:
            return self._authenticate(call, connection, proceed)
        shown, proven = login
        call.caller = proven.caller
        if call.stream is not None:
            return self._guard(connection, shown, proven).run(call, proceed)
        return proceed(call)

    def _read_proxy_headers(self, call: Call, connection: _Connection) -> None:
        """Record the address that a trusted proxy reports, and remove imitations of its headers."""
        if (proxy := connection.proxy) is not None:
            call._is_from_proxy = True
            if reported := proxy._address(call.metadata):
                call.details["client_address"] = reported
                call.metadata[FORWARDED_FOR] = reported.encode()
        if not self._configured_headers:
            return
        for name in [*filter(self._resembles_proxy_header, call.metadata)]:
            if proxy is None and name in self._proxy_headers:
                self._ignored.header(name, connection.host.strip("[]"))
            if proxy is None or name not in (*proxy.headers, proxy.address_header):
                del call.metadata[name]

    async def _authenticate(self, call: Call, connection: _Connection, proceed: Proceed) -> bytes:
        shown, proven = self._read(call, connection)
        try:
            _check_expiry(connection, shown)
            proven = proven or await self._prove(shown)
        except Rejected:
            call.caller = Caller("", "anonymous", _attempted(shown))
            call.details["login"] = "FAILED"
            if shown.claimed:
                call.details["claimed"] = shown.claimed
            raise
        call.caller = proven.caller
        if self._may_reuse and not (connection.proxy and connection.proxy.headers):
            if len(connection.recent) >= _RECENT_MAX:
                connection.recent.clear()
            connection.recent[shown.authorization] = shown, proven
        if call.stream is not None:
            return await self._guard(connection, shown, proven).run(call, proceed)
        return await proceed(call)

    def _recent(self, call: Call, connection: _Connection) -> tuple[Shown, Proven] | None:
        """Return the cached login if this connection has sent these credentials before.

        The result is `None` if they have expired or were revoked. This is the fast path of nearly
        all calls: it neither hashes the header nor calls an authenticator.
        """
        metadata = call.metadata
        if (login := connection.recent.get(metadata.get("authorization", b""))) is None:
            return None
        proven, now = login[1], trio.current_time()
        certificate = connection.certificate or connection.public
        if now >= proven.until or now >= proven.renew_at or proven.is_revoked():
            return None
        if certificate is not None and certificate.not_after < time.time():
            return None
        if self._files and self._is_shadowed(proven.caller):
            return None
        metadata.pop("authorization", None)
        for name in self._proxy_headers:
            metadata.pop(name, None)
        return login

    def _guard(self, connection: _Connection, shown: Shown, proven: Proven) -> Guard:
        def check() -> None:
            _check_expiry(connection, shown)
            if proven.is_revoked() or self._is_shadowed(proven.caller):
                raise refused("the credentials of this stream were revoked: log in again")

        async def renew() -> float:
            renewed = await self._prove(shown)
            if not renewed.caller.groups >= proven.caller.groups:
                raise error_reply(Status.UNAVAILABLE, "the caller has left a group: call again")
            return renewed.renew_at

        return Guard(check, renew, proven.renew_at, proven.until)

    def _is_shadowed(self, caller: Caller) -> bool:
        """Whether the caller is an LDAP user with the name of a user in a users file."""
        is_foreign = caller.source == "directory"
        return is_foreign and any(file.has_user(caller.name) for file in self._files)

    async def _prove(self, shown: Shown) -> Proven:
        refusals = []
        for authenticator in self._authenticators:
            try:
                proven = await authenticator.authenticate(shown)
            except Rejected as error:
                is_throttled = error.code == Status.RESOURCE_EXHAUSTED
                if not is_throttled and authenticator not in self._alternatives:
                    raise
                refusals.append(error)  # a later authenticator may accept it
                continue
            if proven is not None and not self._is_shadowed(proven.caller):
                return proven
        if refusals:
            raise _combined(refusals)
        if shown.authorization:
            accepted = ", ".join(given.accepts for given in self._authenticators) or "none"
            issuer = self._foreign.explain(shown.authorization, accepted)
            raise refused(
                "the credentials in the authorization header are invalid, or of a kind that is not "
                f"accepted{issuer}; accepted here: {accepted}"
            )
        if shown.certificate and self._select(lambda given: isinstance(given, Certificates)):
            self._ignored.certificate(shown.certificate.thumbprint, shown.host)
        return _NOBODY

    def _read(self, call: Call, connection: _Connection) -> tuple[Shown, Proven | None]:
        """Remove the credentials from a call's metadata, and return them.

        The second result is the caller that a trusted proxy or a public CA has identified, if any.
        """
        authorization = call.metadata.pop("authorization", b"")
        forwarded = {name: call.metadata.pop(name, b"") for name in self._proxy_headers}
        shown = Shown(authorization, connection.certificate, connection.turn, connection.host)
        if (proxy := connection.proxy) is None:
            return shown, None if authorization else _named_by(connection.public, PublicCaller)
        proxy._refuse_repeats(call)
        # Behind a proxy, the connection's certificate identifies the proxy itself, so use the
        # client certificate that it forwards.
        shown.certificate = proxy.certificate(forwarded)
        if address := call.details.get("client_address"):
            # The clients of a proxy must share neither its limit of guesses nor its queue.
            shown.host, shown.turn = str(address), trio.Lock()
        return shown, proxy.caller(forwarded)

    def _connection(self, peer: zt.Peer) -> _Connection:
        tls = peer.tls
        certificate = None
        if tls is not None and tls.identity is not None and tls.certificate is not None:
            end = tls.certificate_not_after.timestamp() if tls.certificate_not_after else math.inf
            certificate = ClientCertificate(tls.identity, thumbprint_of(tls.certificate), end)
        proxies = (proxy for proxy in self._proxies if proxy.is_at(peer.address or "", certificate))
        host = (peer.address or "").rpartition(":")[0]
        public = _public_certificate(peer)
        return _Connection(certificate, public, next(proxies, None), trio.Lock(), host, {})


def _public_certificate(peer: zt.Peer) -> ClientCertificate | None:
    facts = peer._tls()
    if facts is None or facts["public_identity"] is None:
        return None
    identity = Identity(*map(tuple, facts["public_identity"]))
    return ClientCertificate(identity, "", facts["certificate_not_after"])


def _named_by(certificate: ClientCertificate | None, kind: type[Caller]) -> Proven | None:
    names = (certificate.identity.uri or certificate.identity.dns) if certificate else ()
    return Proven(kind(names[0], "client", "certificate", "certificate")) if names else None


def _check_expiry(connection: _Connection, shown: Shown) -> None:
    """Refuse expired certificates: TLS checks dates only once, in the handshake."""
    for certificate in (connection.certificate, connection.public, shown.certificate):
        if certificate is not None and certificate.not_after < int(time.time()):
            error = refused("the client certificate has expired: connect again with a new one")
            is_proxys = connection.proxy is not None and certificate is connection.certificate
            raise needing(_PROXY_EXPIRED, error) if is_proxys else error


def _is_from(module: str, authenticator: Authenticator) -> bool:
    # Not `isinstance`: importing `Tokens` or `Directory` would slow the start of edges without one.
    bases = type(authenticator).__mro__
    return any(base.__module__ == f"ztransport.edge.{module}" for base in bases)


def _combined(refusals: list[Rejected]) -> zt.Error:
    """Return one error for several: a temporary one if there is any, since a retry may succeed."""
    temporary = (error for error in refusals if error.code != Status.UNAUTHENTICATED)
    joined = refused("; or ".join(dict.fromkeys(error.text for error in refusals)))
    remedy = next(filter(None, (error._operator_remedy for error in refusals)), "")
    return next(temporary, needing(remedy, joined))


def _attempted(shown: Shown) -> Proof:
    schemes: dict[bytes, Proof] = {b"basic": "password", b"bearer": "token", b"": "certificate"}
    return schemes.get(shown.authorization.partition(b" ")[0].lower(), "none")


_NOBODY: Final = Proven(ANONYMOUS)


class _Connection(NamedTuple):
    """The authentication state of one client connection."""

    certificate: ClientCertificate | None
    public: ClientCertificate | None
    """A certificate of a public CA whose name the listener has not granted. Only access rules may
    rely on its name, so authenticators and proxies do not see it.
    """
    proxy: Proxy | None
    turn: trio.Lock
    host: str
    recent: dict[bytes, tuple[Shown, Proven]]
    """Recent logins, by the value of their ``authorization`` header."""


@public("ztransport.edge.authentication")
class Certificates:
    """Names a caller after its client certificate.

    The name is the certificate's first URI (a SPIFFE id, for example), or its first DNS name if it
    has no URI. The listener must ask for certificates: ``TLSConfig(client_auth="optional")``.
    A certificate of a public CA then counts only for the rules that name it; see `Rule.callers`.
    """

    accepts = "client certificates without an authorization header"
    source = "certificate"
    _is_reusable = True

    async def authenticate(self, shown: Shown) -> Proven | None:
        """Return the caller that the certificate names."""
        return None if shown.authorization else _named_by(shown.certificate, Caller)

    async def check(self) -> None:
        """Do nothing: this authenticator has no settings that could be wrong."""
