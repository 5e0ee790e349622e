"""TLS settings, and the negotiated session."""

from __future__ import annotations

import copy
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from os import PathLike
from pathlib import Path
from typing import Any, Final, Literal, Self, TypeAlias, get_args

from ztransport._base.checks import as_names, check_flag
from ztransport._base.public import public
from ztransport._errors import ConfigurationError
from ztransport._formats.files import check_path, read_secret
from ztransport._security import Unstated
from ztransport._ztransport import Material
from ztransport.config import Accept, Dial, check_choice, check_several

ClientAuth = Literal["none", "optional", "required"]
"""Whether a listener requests or requires a certificate from dialers."""

Profile = Literal["standard", "strict", "zeebe", "spiffe", "grpcio"]
"""The certificate policy; see `TLSConfig.profile`."""

PEM: TypeAlias = bytes | str | Callable[[], bytes | str]
"""Certificates or a key as bytes (PEM, DER or PKCS#12) or PEM text, or a function for them."""

Password: TypeAlias = str | bytes | PathLike[str] | Callable[[], str | bytes]
"""A password, or where it is: see `TLSConfig.private_key_password`."""

_FileOf: TypeAlias = Callable[[Any], Path | None]
"""Returns the file that the value of a setting names, if it names one."""

PASSWORD_BYTES_MAX: Final = 4096
"""The maximum length of a password in a file, in bytes."""

_OWN: Final = ("certificate_chain", "private_key", "client_certificate_chain", "client_private_key")
"""The settings of a node's own certificates and keys. Each also has a ``_path`` form."""

_logger = logging.getLogger("ztransport")


_NO_CLIENT_AUTH: Final[Any] = Unstated("none")


@public("ztransport")
@dataclass(frozen=True, kw_only=True)
class TLSConfig:
    """Certificates, key and trust of a node, from files, from bytes, or fetched at run time.

    Everything is loaded and validated when the node opens. Changed files are reloaded within a
    second, and `Node.reload_tls` fetches everything again. New handshakes use the result if all of
    it is valid. Otherwise they use the previous settings, and any valid new revocation list. Key
    and password never appear in the ``repr`` or in an error.

    If a function returns a path, that file is watched too. But a node whose settings named no file
    when it opened watches nothing.
    """

    certificate_chain_path: str | PathLike[str] | None = None
    """The node's certificate, then its issuers: a file of PEM or DER."""
    certificate_chain: PEM | None = field(default=None, repr=False)
    """The certificate chain as bytes, or a function that returns them."""
    private_key_path: str | PathLike[str] | None = None
    """The key of the first certificate: a file of PKCS#8, PKCS#1, SEC1 or PKCS#12.

    A PKCS#12 file gives its first key and, if no other is given, that key's chain. A world-readable
    file causes a warning, and a world-writable one is refused.
    """
    private_key: PEM | None = field(default=None, repr=False)
    """The private key as bytes, or a function that returns them."""
    private_key_password: Password | None = field(default=None, repr=False)
    """The password of an encrypted PKCS#8 key or a PKCS#12 file.

    Give the password as bytes or a string, ``"env:NAME"`` for an environment variable (without
    trailing newlines), ``"file:PATH"`` or a `Path` for a file's first line, or a function.
    """
    client_certificate_chain_path: str | PathLike[str] | None = None
    """A separate certificate chain for outgoing connections.

    Public CAs issue certificates only for servers. Its key is ``client_private_key``, which also
    uses ``private_key_password``.
    """
    client_certificate_chain: PEM | None = field(default=None, repr=False)
    """The chain for outgoing connections as bytes, or a function that returns them."""
    client_private_key_path: str | PathLike[str] | None = None
    """The key of the certificate for outgoing connections."""
    client_private_key: PEM | None = field(default=None, repr=False)
    """The key for outgoing connections as bytes, or a function that returns them."""
    trust: Sequence[str | PathLike[str] | bytes | Callable[[], bytes]] = field(
        default=("chain",), repr=False
    )
    """The certificates that peers are verified against.

    Each item is ``"chain"`` (the node's own chain), ``"system"`` (the system's CAs), a file, bytes,
    or a function that returns bytes. Only version 3 certificates with CA:TRUE act as CAs. Others
    are pins: they match exactly the peer's certificate, and replace the host name check. A file
    with only ``#`` comments trusts nobody.

    If a CA and its issuer are both trusted, a chain is verified up to the issuer, whose revocation
    list and constraints therefore apply. An unreadable certificate is skipped with a warning, and
    an expired CA is ignored, as are OpenSSL's settings in a ``TRUSTED CERTIFICATE``. A peer may
    present 16 certificates, of which 3 may have the same subject.

    A PKCS#12 store is decrypted with ``private_key_password``. Of the chains of its keys, only the
    first is trusted.
    """
    client_auth: ClientAuth = _NO_CLIENT_AUTH
    """Whether a listener requests or requires a certificate from dialers.

    A public CA admits only clients whose names are granted, as in ``allowed_identities``.
    """
    verify_hostname: bool = True
    """Whether a dialer compares the name it dials with the listener's certificate (RFC 9525)."""
    allowed_identities: Sequence[str] = ()
    """Globs of DNS names, addresses or URIs; a peer must have a name that matches one.

    A leading ``!`` denies. ``*`` matches within a DNS label or URI path segment, and ``**`` across
    them. The patterns apply to dialers and listeners, and make a client certificate mandatory
    regardless of ``client_auth``. A denial that can never match is refused, and such a grant is a
    warning.
    """
    node_identities: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Maps a node id to the glob that a name in its certificate must match.

    The key ``"*"`` is the default, and ``{node_id}`` in a glob stands for the id, as in ``{"*":
    "spiffe://cluster/broker/{node_id}"}``. If it is not empty, nodes without an entry are refused,
    and a client certificate is mandatory. If it is empty, ids are not verified.
    """
    role_identities: Mapping[str, str] = field(default_factory=dict, hash=False)
    """Maps a role to the glob that a name in the certificate of its claimants must match.

    The key ``"*"`` is the default, and ``{role}`` and ``{node_id}`` in a glob stand for the claims,
    as in ``{"*": "spiffe://cluster/{role}/{node_id}"}``. If it is not empty, a client certificate
    is mandatory. If it is empty, roles are not verified, but with ``node_identities`` any peer that
    claims a role is refused.
    """
    profile: Profile = "standard"
    """The policy for certificates, including the node's own.

    - ``"standard"``: X.509 version 3, strong keys and signatures, and an extended key usage, if
      present, that allows the role.
    - ``"strict"``: also requires the extended key usage, digitalSignature, and a ``trust`` other
      than the node's own chain. It refuses a leaf with CA:TRUE, and a key that others can read.
    - ``"spiffe"``: an X.509-SVID of the node's trust domain. Host names are not checked. A peer of
      another domain needs a pattern in ``allowed_identities`` that names that domain.
    - ``"zeebe"``: what Zeebe accepts, including version 1 leaves directly below a trusted CA. Host
      names are checked if the certificate has any, and a writable key is only a warning.
    - ``"grpcio"``: what grpcio accepts, including version 1 roots, and version 1 leaves directly
      below a trusted CA. Faults of the node's own certificate are only warnings, and a CA may have
      the node's own key.
    """
    crl_paths: Sequence[str | PathLike[str]] = ()
    """Files of revocation lists. If there are any, each CA above a peer needs a current one.

    A listener must then state ``client_auth``: ``"none"`` if they are only for dialled servers.

    A new list lifts a revocation only if it is later: neither its date nor its CRL number is lower,
    and one of them is higher. A list for a distribution point covers the certificates that name
    that point or none. If a CA has two keys, the full list of either revokes the certificates of
    both, unless the other key has its own list for them.
    """
    accept: Accept = "tls"
    """Whether listeners accept TLS, plaintext or both, unless ``open_node`` overrides it.

    A plaintext peer cannot use the node id of a peer that has a certificate. If it came first, its
    connections are drained and closed.
    """
    dial: Dial = "tls"
    """Whether the node dials with TLS or in plaintext, unless ``open_node`` overrides it."""
    close_at_expiry: bool = False
    """Whether a connection is retired when the peer's certificate expires.

    It is replaced as with `Limits.connection_age_max_ms`, and its running calls may finish.
    """
    require_alpn: bool = True
    """Whether a dialer refuses a listener that does not negotiate ``zt/1``.

    Use ``False`` only to dial through a TLS-terminating proxy without ALPN support.
    """
    accept_absent_alpn: bool = False
    """Whether a listener accepts dialers that offer no ALPN, such as scanners.

    Enable it only during an audit: it allows cross-protocol attacks (RFC 9325 section 3.8).
    """
    cipher_suites: Sequence[str] = ()
    """TLS 1.3 cipher suites by IANA name, preferred first; empty for the default."""
    groups: Sequence[str] = ()
    """Key exchange groups by IANA name; empty for the default.

    A listener chooses a post-quantum one, then P-384, and otherwise the dialer's first.
    """

    def __post_init__(self) -> None:
        """Validate the types and combinations of the settings."""
        for name in _OWN:
            _check_source(name, getattr(self, f"{name}_path"), getattr(self, name))
        kinds = {"client_auth": ClientAuth, "profile": Profile, "accept": Accept, "dial": Dial}
        for name, choices in kinds.items():
            check_choice(name, getattr(self, name), get_args(choices))
        for name in ("verify_hostname", "close_at_expiry", "require_alpn", "accept_absent_alpn"):
            check_flag(name, getattr(self, name))
        self._check_collections()

    def _check_collections(self) -> None:
        for name in ("trust", "allowed_identities", "crl_paths", "cipher_suites", "groups"):
            check_several(name, getattr(self, name))
            # Store a tuple, because an iterator would be exhausted at the first reload.
            object.__setattr__(self, name, tuple(getattr(self, name)))
        for name in ("allowed_identities", "cipher_suites", "groups"):
            as_names(name, getattr(self, name))
        for name in ("node_identities", "role_identities"):
            if not isinstance(patterns := getattr(self, name), Mapping):
                raise ConfigurationError(f'{name} must be a mapping, such as {{"*": "PATTERN"}}')
            as_names(f"each key and value of {name}", [*patterns, *patterns.values()])
        for path in self.crl_paths:
            if is_pem(path):
                raise ConfigurationError("crl_paths holds PEM text: give the paths of files")
            check_path("each of crl_paths", path)

    def _own(self, name: str) -> bytes | str | PathLike[str] | None:
        given = getattr(self, name)
        return getattr(self, f"{name}_path") if given is None else _source(name, given)

    def _other_certificates(self) -> list[tuple[bytes, bytes]]:
        """Return further (chain, key) pairs, among which a client's server name (SNI) selects."""
        return []

    def _inherited_crls(self) -> list[str | PathLike[str]]:
        """Return CRLs that apply to the CAs that signed them, but need not cover any other."""
        return []

    def load(self) -> Material:
        """Fetch, read and check everything; warnings go to the logger ``ztransport``.

        Raises `ConfigurationError` that names the file or option at fault. Exceptions from the
        caller's functions propagate.
        """
        material = Material(
            certificate_chain=self._own("certificate_chain"),
            private_key=self._own("private_key"),
            other_certificates=self._other_certificates(),
            private_key_password=read_password(self.private_key_password),
            client_certificate_chain=self._own("client_certificate_chain"),
            client_private_key=self._own("client_private_key"),
            trust=[_source("trust", item) for item in self.trust],
            profile=self.profile,
            allowed_identities=list(self.allowed_identities),
            node_identities=list(self.node_identities.items()),
            role_identities=list(self.role_identities.items()),
            revocation_lists=list(self.crl_paths),
            inherited_revocation_lists=self._inherited_crls(),
            client_auth=self.client_auth,
            verify_hostname=self.verify_hostname,
            require_alpn=self.require_alpn,
            accept_absent_alpn=self.accept_absent_alpn,
            cipher_suites=list(self.cipher_suites),
            groups=list(self.groups),
            close_at_expiry=self.close_at_expiry,
            in_force=vars(self).get("_in_force"),
            dials=vars(self).get("_dials", self.dial != "plaintext"),
            checks_public_names=vars(self).get("_checks_public_names", False),
        )
        for warning in material.warnings:
            _logger.warning("%s", warning)
        for error in material._errors:
            _logger.error("%s", error)
        return material

    def files(self) -> tuple[Path, ...]:
        """Return the configured files, whether or not they exist."""
        named = [_file(getattr(self, f"{name}_path") or getattr(self, name)) for name in _OWN]
        named.insert(2, _password_file(self.private_key_password))
        named += [*map(_trust_file, self.trust), *map(Path, self.crl_paths)]
        return tuple(filter(None, named))

    def _after(self, in_force: Material | None) -> Self:
        """Return a copy whose `load` accepts the lists of ``in_force``, even if they are stale."""
        return self._with(_in_force=in_force)

    def _used(self, *, to_dial: bool) -> Self:
        """Return a copy whose `load` warns of a server-only certificate only if ``to_dial``."""
        return self._with(_dials=to_dial)

    def _with(self, **attributes: object) -> Self:
        """Return a copy with these attributes, which need not be fields and are not validated."""
        other = copy.copy(self)
        vars(other).update(attributes)
        return other

    def _fetch_trust(self) -> tuple[list[object], bytes | None]:
        """Return the sources of trust and their password, in a form that needs no valid key."""
        sources: list[object] = [_source("trust", item) for item in self.trust]
        if "chain" in sources:
            sources = [source for source in sources if source != "chain"]
            for role in ("", "client_"):  # A key store has the chain too.
                own = self._own(f"{role}certificate_chain") or self._own(f"{role}private_key")
                sources += [Path(own) if isinstance(own, str) else own] if own else []
        return sources, read_password(self.private_key_password)

    def _with_functions(self, wrap: Callable[[Callable[[], Any], _FileOf], object]) -> Self:
        """Return a copy in which ``wrap`` has replaced each function."""

        def wrapped(given: object, file_of: _FileOf) -> object:
            return wrap(given, file_of) if callable(given) else given

        changes = {name: wrapped(getattr(self, name), _file) for name in _OWN}
        changes["private_key_password"] = wrapped(self.private_key_password, _password_file)
        changes["trust"] = tuple(wrapped(item, _trust_file) for item in self.trust)
        return self._with(**changes)


def for_both_sides(tls: TLSConfig | None) -> TLSConfig | None:
    """Return the settings of a proxy, which both listens and dials with them.

    Its revocation lists check the dialled servers, so its user need not state ``client_auth``.
    """
    return tls._with(client_auth=str(tls.client_auth)) if isinstance(tls, TLSConfig) else tls


def for_checked_names(tls: TLSConfig) -> TLSConfig:
    """Return the settings of a server whose access rules, not TLS, check public CAs' names.

    If certificates are optional, the handshake then accepts a client with a certificate from a
    public CA, instead of refusing it. That client still counts as unauthenticated.
    """
    return tls._with(_checks_public_names=True)


def _file(given: object) -> Path | None:
    return Path(given) if isinstance(given, str | os.PathLike) and not is_pem(given) else None


def _trust_file(given: object) -> Path | None:
    return None if given in ("chain", "system") else _file(given)


def _check_source(name: str, path: object, pem: object) -> None:
    if path is not None and pem is not None:
        raise ConfigurationError(f"give {name}_path or {name}, not both")
    if path is not None:
        check_path(f"{name}_path", path)


def is_pem(value: object) -> bool:
    """Whether a value is PEM text, and so not a path."""
    return isinstance(value, str) and "-----BEGIN" in value


def _source(name: str, given: PEM | PathLike[str]) -> bytes | str | PathLike[str]:
    """Resolve a certificate or key setting to its content as bytes, or to a file path.

    A path is checked not to be key material, because error messages quote it.
    """
    found = given() if callable(given) else given
    if isinstance(found, bytes):
        return found
    if is_pem(found):
        return str(found).encode()
    check_path(name, found)
    if name.endswith("private_key") and not os.path.lexists(found):
        raise ConfigurationError(f"{name} is neither PEM nor a file: give PEM text or bytes")
    return found


def read_password(given: Password | None, name: str = "private_key_password") -> bytes | None:
    """Return the password that ``given`` is or refers to: a variable, a file or a function."""
    if callable(given):
        given = given()
    if given is None or isinstance(given, bytes):
        return given
    if (path := _password_file(given)) is not None:
        return _first_line(path)
    if not isinstance(given, str):
        raise ConfigurationError(f"{name} must be a string, bytes, a path or a function")
    if given.startswith("env:"):
        return _variable(name, given.removeprefix("env:"))
    with suppress(UnicodeEncodeError):  # It holds the password, so it must not become a context.
        return given.encode(errors="surrogateescape")  # as `os.environ` and `sys.argv` decode
    raise ConfigurationError(f"{name} is not valid Unicode: give it as bytes")


def _password_file(given: Password | None) -> Path | None:
    if isinstance(given, str):
        return Path(given.removeprefix("file:")) if given.startswith("file:") else None
    return Path(given) if isinstance(given, os.PathLike) else None


def _variable(option: str, name: str) -> bytes:
    if (value := os.environb.get(name.encode())) is None:
        raise ConfigurationError(f"{option}: the environment variable {name} is not set")
    return value.rstrip(b"\r\n")


def _first_line(path: Path) -> bytes:
    content = read_secret(path, "it should hold a password")
    password = content.partition(b"\n")[0].removesuffix(b"\r")
    if not 0 < len(password) <= PASSWORD_BYTES_MAX:
        limit = f"1 to {PASSWORD_BYTES_MAX} bytes"
        raise ConfigurationError(f"{path}: its first line is the password and must have {limit}")
    return password


@public("ztransport")
@dataclass(frozen=True)
class Identity:
    """The names in a peer's verified certificate."""

    dns: tuple[str, ...]
    """DNS names."""
    uri: tuple[str, ...]
    """URIs."""
    ip: tuple[str, ...]
    """IP addresses."""


@public("ztransport")
@dataclass(frozen=True)
class TLSSession:
    """The negotiated parameters of a TLS connection."""

    version: str
    """``TLSv1.3``."""
    cipher_suite: str
    """The cipher suite, by IANA name."""
    group: str
    """The key exchange group, by IANA name."""
    alpn: str | None
    """The application protocol, if one was agreed on."""
    certificate_not_after: datetime | None
    """When the peer's certificate expires, if it presented one."""
    identity: Identity | None
    """The names in the peer's certificate, if it presented one that was verified."""
    certificate: bytes | None = field(default=None, repr=False)
    """The peer's certificate in DER, if it presented one."""


def session(facts: dict[str, Any]) -> TLSSession:
    """Create a `TLSSession` from the dictionary that the extension returns."""
    not_after, names = facts["certificate_not_after"], facts["identity"]
    return TLSSession(
        version=facts["version"],
        cipher_suite=facts["cipher_suite"],
        group=facts["group"],
        alpn=facts["alpn"],
        certificate_not_after=None if not_after is None else datetime.fromtimestamp(not_after, UTC),
        identity=None if names is None else Identity(*(tuple(group) for group in names)),
        certificate=facts["certificate"],
    )
