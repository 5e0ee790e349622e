"""Authenticates a call by its credentials: a token, a password or a certificate.

    authentication = Authentication(
        [Tokens("https://login.example", "orders"), Passwords("users"), Certificates()]
    )
    await authentication.check()

Each authenticator handles one kind of credentials, and the first one that accepts them identifies
the caller. A call without any stays anonymous, and a later interceptor decides about it.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import ipaddress
import math
import re
import time
from collections import OrderedDict
from dataclasses import dataclass, field
from typing import (
    TYPE_CHECKING,
    Final,
    Generic,
    NamedTuple,
    Protocol,
    TypeVar,
    get_args,
    runtime_checkable,
)
from urllib.parse import unquote_to_bytes
from weakref import WeakKeyDictionary

import trio
from cryptography import x509

from ztransport._checks import as_names
from ztransport._errors import ConfigurationError, Rejected
from ztransport.config import check_choice, check_several
from ztransport.edge.calls import ANONYMOUS, Caller, Proof
from ztransport.edge.revocation import Guard
from ztransport.grpc import Status
from ztransport.security import Identity

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    import ztransport as zt
    from ztransport.edge.calls import Call, Proceed

REMEMBERED_MAX: Final = 8_192
"""Limit of the verified ``authorization`` headers that an authenticator caches."""

FORWARDED_MAX: Final = 1_024
"""Limit of the parsed proxy headers, certificates or addresses, that are cached."""

RECENT_MAX: Final = 16
"""Limit of the accepted ``authorization`` headers that are cached per connection."""

FORWARDED_FOR: Final = "x-forwarded-for"

Value = TypeVar("Value")


@dataclass(frozen=True, slots=True)
class ClientCertificate:
    """A client's verified certificate."""

    identity: Identity
    """The certificate's subject alternative names."""
    thumbprint: str
    """The SHA-256 of its DER form in base64url, as bound tokens hold it (RFC 8705 section 3.1)."""
    not_after: float = math.inf
    """The certificate's expiry, in seconds since 1970."""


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
    """The client's IP address, without the port."""
    claimed: str = ""
    """The user name of the login, set by an authenticator if that user exists; for the audit log.
    """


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
    """Identifies the password that matched, because a user may have two."""


@runtime_checkable
class _HasUsers(Protocol):
    """An authenticator with a list of users, whose names take precedence over LDAP users'."""

    def has_user(self, name: str) -> bool: ...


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


class Authentication:
    """The interceptor that sets ``call.caller``.

    It removes the header ``authorization`` and the headers of ``proxies`` from every call, so that
    they are not forwarded. A client that sends ``authorization`` is authenticated by that header
    alone, and its certificate does not name it. A header ``x-forwarded-for`` is replaced by the
    client's address as the edge knows it.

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
        self._files = [one for one in self._authenticators if isinstance(one, _HasUsers)]
        self._proxies = tuple(proxies)
        self._proxy_headers = {header for proxy in self._proxies for header in proxy.headers}
        # Results are cached per connection only with this package's own authenticators. Another
        # class may decide differently for the same header, without expiry or revocation.
        self._may_reuse = all("_is_reusable" in vars(type(one)) for one in self._authenticators)
        self._connections: WeakKeyDictionary[zt.Peer, _Connection] = WeakKeyDictionary()

    async def check(self) -> None:
        """Check every authenticator; see `Authenticator.check`."""
        for authenticator in self._authenticators:
            await authenticator.check()

    async def __call__(self, call: Call, proceed: Proceed) -> bytes:
        """Set the caller and continue the call, or raise `Rejected`."""
        if (connection := self._connections.get(call.peer)) is None:
            connection = self._connections[call.peer] = self._connection(call.peer)
        if connection.proxy is not None or FORWARDED_FOR in call.metadata:
            _set_address(call, connection)
        if call.stream is None and (caller := self._recent(call, connection)) is not None:
            call.caller = caller
            return await proceed(call)
        shown, proven = self._read(call, connection)
        try:
            _check_expiry(connection.certificate, shown.certificate)
            proven = proven or await self._prove(shown)
        except Rejected:
            call.caller = Caller("", "anonymous", _attempted(shown))
            call.details["login"] = "FAILED"
            if shown.claimed:
                call.details["claimed"] = shown.claimed
            raise
        call.caller = proven.caller
        if call.stream is not None:
            return await self._guard(connection, shown, proven).run(call, proceed)
        if self._may_reuse and not (connection.proxy and connection.proxy.headers):
            if len(connection.recent) >= RECENT_MAX:
                connection.recent.clear()
            connection.recent[shown.authorization] = proven
        return await proceed(call)

    def _recent(self, call: Call, connection: _Connection) -> Caller | None:
        """Return the cached caller if this connection has sent these credentials before.

        The result is `None` if they have expired or were revoked. This is the fast path of nearly
        all calls: it neither hashes the header nor calls an authenticator.
        """
        metadata = call.metadata
        if (proven := connection.recent.get(metadata.get("authorization", b""))) is None:
            return None
        now, certificate = trio.current_time(), connection.certificate
        if now >= proven.until or now >= proven.renew_at or proven.is_revoked():
            return None
        if certificate is not None and certificate.not_after < time.time():
            return None
        if self._files and self._is_shadowed(proven.caller):
            return None
        metadata.pop("authorization", None)
        for name in self._proxy_headers:
            metadata.pop(name, None)
        return proven.caller

    def _guard(self, connection: _Connection, shown: Shown, proven: Proven) -> Guard:
        def check() -> None:
            _check_expiry(connection.certificate, shown.certificate)
            if proven.is_revoked() or self._is_shadowed(proven.caller):
                raise refused("the credentials of this stream were revoked: log in again")

        async def renew() -> float:
            renewed = await self._prove(shown)
            if not renewed.caller.groups >= proven.caller.groups:
                raise Rejected(Status.UNAVAILABLE, "the caller has left a group: call again")
            return renewed.renew_at

        return Guard(check, renew, proven.renew_at, proven.until)

    def _is_shadowed(self, caller: Caller) -> bool:
        """Whether the caller is an LDAP user with the name of a user in a users file."""
        is_foreign = caller.source == "directory"
        return is_foreign and any(file.has_user(caller.name) for file in self._files)

    async def _prove(self, shown: Shown) -> Proven:
        throttled = None
        for authenticator in self._authenticators:
            try:
                proven = await authenticator.authenticate(shown)
            except Rejected as error:
                if error.code != Status.RESOURCE_EXHAUSTED:
                    raise
                proven, throttled = None, error  # a later authenticator may accept it
            if proven is not None and not self._is_shadowed(proven.caller):
                return proven
        if throttled is not None:
            raise throttled
        if shown.authorization:
            accepted = ", ".join(one.accepts for one in self._authenticators) or "none"
            raise refused(
                "the credentials in the authorization header are invalid, or of a kind that is not "
                f"accepted; accepted here: {accepted}"
            )
        return _NOBODY

    def _read(self, call: Call, connection: _Connection) -> tuple[Shown, Proven | None]:
        """Remove the credentials from the metadata. Return them, and any caller a proxy names."""
        authorization = call.metadata.pop("authorization", b"")
        forwarded = {name: call.metadata.pop(name, b"") for name in self._proxy_headers}
        shown = Shown(authorization, connection.certificate, connection.turn, connection.host)
        if (proxy := connection.proxy) is None:
            return shown, None
        # The connection's own certificate names the proxy and never its clients.
        shown.certificate = proxy.certificate(forwarded)
        return shown, proxy.caller(forwarded)

    def _connection(self, peer: zt.Peer) -> _Connection:
        tls = peer.tls
        certificate = None
        if tls is not None and tls.identity is not None and tls.certificate is not None:
            end = tls.certificate_not_after.timestamp() if tls.certificate_not_after else math.inf
            certificate = ClientCertificate(tls.identity, _thumbprint(tls.certificate), end)
        proxies = (one for one in self._proxies if one.is_at(peer.address or "", certificate))
        host = (peer.address or "").rpartition(":")[0]
        return _Connection(certificate, next(proxies, None), trio.Lock(), host, {})


def _set_address(call: Call, connection: _Connection) -> None:
    """Audit the client address that a trusted proxy reports, and replace a client's own claim."""
    address = connection.host.strip("[]") if connection.host != "unix" else ""
    if connection.proxy is not None and (reported := connection.proxy._address(call.metadata)):
        call.details["client_address"] = address = reported
    if call.metadata.pop(FORWARDED_FOR, None) is not None and address:
        call.metadata[FORWARDED_FOR] = address.encode()


def _check_expiry(*certificates: ClientCertificate | None) -> None:
    """Refuse expired certificates: TLS checks dates only once, in the handshake."""
    for certificate in certificates:
        if certificate is not None and certificate.not_after < int(time.time()):
            raise refused("the client certificate has expired: connect again with a new one")


def _attempted(shown: Shown) -> Proof:
    schemes: dict[bytes, Proof] = {b"basic": "password", b"bearer": "token", b"": "certificate"}
    return schemes.get(shown.authorization.partition(b" ")[0].lower(), "none")


_NOBODY: Final = Proven(ANONYMOUS)


class _Connection(NamedTuple):
    """The authentication state of one client connection."""

    certificate: ClientCertificate | None
    proxy: Proxy | None
    turn: trio.Lock
    host: str
    recent: dict[bytes, Proven]
    """Recently accepted callers, by the value of their ``authorization`` header."""


class Certificates:
    """Names a caller after its client certificate.

    The name is the certificate's first URI (a SPIFFE id, for example), or its first DNS name if it
    has no URI. The listener must ask for certificates: ``TLSConfig(client_auth="optional")``.
    """

    accepts = "client certificates without an authorization header"
    _is_reusable = True

    async def authenticate(self, shown: Shown) -> Proven | None:
        """Return the caller that the certificate names."""
        if shown.authorization or shown.certificate is None:
            return None
        names = shown.certificate.identity.uri or shown.certificate.identity.dns
        return Proven(Caller(names[0], "client", "certificate", "certificate")) if names else None

    async def check(self) -> None:
        """Do nothing: this authenticator has no settings that could be wrong."""


@dataclass(frozen=True, kw_only=True)
class Proxy:
    """A proxy that is trusted to name its clients, in headers that it sets.

    The proxy must replace these headers in every call, also for anonymous clients. A header
    that it forwards from the client lets every client choose a name.
    """

    peers: tuple[str, ...]
    """The proxy's addresses (``10.0.0.7``), networks (``10.0.0.0/24``), ``unix``, or DNS names and
    URIs of its client certificate.
    """
    identity_header: str = ""
    """The header with the caller's name, such as ``x-identity``; empty: none is trusted."""
    certificate_header: str = ""
    """The header with the client's certificate; empty: none is trusted.

    It is PEM in URL encoding (nginx's ``$ssl_client_escaped_cert``), DER in base64 (RFC 9440), or
    Envoy's ``x-forwarded-client-cert`` with ``cert: true``. The proxy must have verified it.
    """
    proof: Proof = "token"
    """The kind of credentials with which the proxy authenticates the callers that it names."""
    address_header: str = ""
    """The header that ends with the client's address; by default ``x-forwarded-for``.

    The address goes into the audit log. Give this alone for a proxy that names nobody.
    """

    def __post_init__(self) -> None:
        """Refuse settings that cannot work."""
        check_several("peers", self.peers)
        object.__setattr__(self, "peers", as_names("peers", self.peers))
        check_choice("proof", self.proof, get_args(Proof))
        headers = [name for name in (*self.headers, self.address_header) if name]
        if not self.peers or not headers:
            raise ConfigurationError(
                "a Proxy needs peers, and identity_header, certificate_header or address_header"
            )
        if wrong := [name for name in headers if name != name.lower()]:
            raise ConfigurationError(f"gRPC headers are lower-case: write {wrong[0].lower()!r}")
        if wrong := [name for name in headers if not re.fullmatch(r"[a-z0-9._-]+", name)]:
            raise ConfigurationError(f"{wrong[0]!r} is not a header name, such as x-identity")
        for peer in self.peers:
            _network(peer)

    @property
    def headers(self) -> list[str]:
        """The headers that only this proxy may set."""
        return [name for name in (self.identity_header, self.certificate_header) if name]

    def is_at(self, address: str, certificate: ClientCertificate | None) -> bool:
        """Whether a connection with this address and certificate comes from this proxy."""
        if address.startswith("unix:"):
            return "unix" in self.peers
        identity = certificate.identity if certificate else Identity((), (), ())
        if not {*identity.dns, *identity.uri}.isdisjoint(self.peers):
            return True
        host = ipaddress.ip_address(address.rpartition(":")[0].strip("[]"))
        return any(network and host in network for network in map(_network, self.peers))

    def _address(self, headers: Mapping[str, bytes]) -> str:
        """Return the client's address; empty if the proxy reports none."""
        header = headers.get(self.address_header or FORWARDED_FOR, b"")
        return _last_hop(header[-_HOPS_BYTES_MAX:], self.peers)

    def caller(self, forwarded: dict[str, bytes]) -> Proven | None:
        """Return the caller that the proxy names."""
        name = forwarded.get(self.identity_header, b"").decode(errors="replace").strip()
        if "," in name or not name.isprintable():
            raise _invalid_proxy_header(self.identity_header, "more than one name")
        return Proven(Caller(name, "client", self.proof, "proxy")) if name else None

    def certificate(self, forwarded: dict[str, bytes]) -> ClientCertificate | None:
        """Return the client's certificate that the proxy forwards."""
        header = forwarded.get(self.certificate_header, b"")
        try:
            return _parse_certificate(header) if header else None
        except ValueError:
            raise _invalid_proxy_header(
                self.certificate_header, "no certificate that can be read"
            ) from None


_HOPS_BYTES_MAX: Final = 512


@functools.lru_cache(FORWARDED_MAX)
def _last_hop(header: bytes, proxies: tuple[str, ...]) -> str:
    """Return the rightmost address that is not a trusted proxy's. Clients can forge the others."""
    networks, found = [one for one in map(_network, proxies) if one is not None], ""
    for hop in reversed(header.decode("latin-1").split(",")):
        with_port = re.fullmatch(r"\[(.*)\](?::\d+)?|([\d.]+):\d+", hop := hop.strip())
        try:
            host = ipaddress.ip_address(with_port[1] or with_port[2] if with_port else hop)
        except ValueError:
            break
        found = str(host).partition("%")[0]
        if not any(host in network for network in networks):
            break
    return found


def _invalid_proxy_header(header: str, found: str) -> Rejected:
    """Return the error for an invalid proxy header: UNAVAILABLE, as the client is not at fault."""
    return Rejected(
        Status.UNAVAILABLE, f"the proxy sent {found} in {header}: it must set this header itself"
    )


def _network(peer: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network | None:
    """Parse an IP address or network; `None` for a certificate name or ``unix``."""
    try:
        return ipaddress.ip_network(peer)
    except ValueError as error:
        if not re.fullmatch(r"(\*\.)?[\w.-]*[A-Za-z][\w.-]*|([\w+.-]+://|urn:)\S+", peer):
            remedy = "give one address, network or certificate name at a time, without a port"
            raise ConfigurationError(f"peers of a Proxy: {error}: {remedy}") from None
        return None


_ENVOY_CERTIFICATE: Final = re.compile(rb'(?:^|[;,])Cert="([^"]*)"', re.IGNORECASE)


@functools.lru_cache(FORWARDED_MAX)
def _parse_certificate(header: bytes) -> ClientCertificate:
    """Parse a client certificate in any format of `Proxy.certificate_header`. Raises ValueError."""
    if b'="' in header or b";" in header:
        (header,) = _ENVOY_CERTIFICATE.findall(header)
    text = re.sub(rb"-----[A-Z ]+-----|\s", b"", unquote_to_bytes(header)).strip(b":")
    der = base64.b64decode(text, validate=True)
    found = x509.load_der_x509_certificate(der)
    extensions, end = found.extensions, found.not_valid_after_utc.timestamp()
    try:
        names = extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return ClientCertificate(Identity((), (), ()), _thumbprint(der), end)
    identity = Identity(
        dns=tuple(names.get_values_for_type(x509.DNSName)),
        uri=tuple(names.get_values_for_type(x509.UniformResourceIdentifier)),
        ip=tuple(map(str, names.get_values_for_type(x509.IPAddress))),
    )
    return ClientCertificate(identity, _thumbprint(der), end)


def _thumbprint(der: bytes) -> str:
    return base64.urlsafe_b64encode(hashlib.sha256(der).digest()).rstrip(b"=").decode()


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


def refused(text: str) -> Rejected:
    """Return the error for invalid credentials: the client needs new ones."""
    return Rejected(Status.UNAUTHENTICATED, text)
