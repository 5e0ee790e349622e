"""The settings of `ztransport edge` for upstreams."""

from __future__ import annotations

import logging
import ssl
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import ztransport as zt
from ztransport._tls.settings import read_password
from ztransport._ztransport import Material
from ztransport.cli._settings import Setting, under
from ztransport.cli._unused_tls import IDENTITIES
from ztransport.cli._values import ADDRESS, FILE, FLAG, NAME, PASSWORD, Kind

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from os import PathLike

    from ztransport.cli._settings import Settings

_TLS: Final = (
    Setting(
        "upstream_trust",
        FILE,
        "CAs that verify the upstreams' certificates: a file, or `system`. By default, the edge "
        "uses the CAs of --trust.",
        many=True,
    ),
    Setting(
        "upstream_certificate_chain",
        FILE,
        "The client certificate that the edge presents to upstreams.",
    ),
    Setting(
        "upstream_private_key",
        FILE,
        "The private key of --upstream-certificate-chain: PEM, DER or PKCS#12.",
    ),
    Setting(
        "upstream_private_key_password",
        PASSWORD,
        "The password of --upstream-private-key: env:NAME or file:PATH.",
    ),
    Setting("upstream_crl", FILE, "Certificate revocation list for upstreams.", many=True),
)

_RESTRICTIONS: Final = ("verify_hostname", "cipher_suites", "groups", "close_at_expiry")
"""The listener's settings that apply to upstreams unchanged, whichever CAs verify them."""

_logger = logging.getLogger("ztransport")

UPSTREAM: Final = under(
    "Upstreams",
    Setting(
        "upstream",
        ADDRESS,
        "A gRPC server to forward calls to, such as Zeebe's gateway.",
        many=True,
    ),
    *_TLS,
    Setting(
        "upstream_server_name",
        NAME,
        "The name to expect in the upstreams' certificates, if it differs from the host in "
        "--upstream.",
    ),
    Setting(
        "upstream_authorization",
        PASSWORD,
        "A token, or a whole authorization header, with which the edge itself authenticates to "
        "upstreams: env:NAME or file:PATH.",
    ),
    Setting(
        "forward_credentials",
        FLAG,
        "Forward each client's authorization header to the upstream.",
        False,
    ),
    Setting(
        "unary",
        Kind("METHOD"),
        "Declare that a method never streams, so that the edge can forward its calls with less "
        "CPU time. Write Service/Method or Service/*.",
        many=True,
    ),
)


@dataclass(frozen=True, kw_only=True)
class _UpstreamTLS(zt.TLSConfig):
    """The settings for upstreams, whose trust may come from files of the listener."""

    _listener_files: tuple[Path, ...] = ()
    _listener_crls: tuple[str | PathLike[str], ...] = ()

    def files(self) -> tuple[Path, ...]:
        return (*super().files(), *self._listener_files, *map(Path, self._listener_crls))

    def _inherited_crls(self) -> list[str | PathLike[str]]:
        return list(self._listener_crls)


class _Chain(bytes):
    """The listener's chain as an item of ``trust``. Its renewal ends no connection."""

    is_chain = True
    """The extension looks for this attribute by name (rust/py/src/material.rs)."""


def upstream_arguments(settings: Settings, tls: zt.TLSConfig | None, dial: str) -> dict[str, Any]:
    """Return keyword arguments for `open_upstream_edge`; ``tls`` is that of the listener."""
    upstream_tls = _tls(settings, tls, dial)
    if upstream_tls is None and settings["upstream_server_name"]:
        _logger.warning(
            "--upstream-server-name has no effect, as upstreams are dialled without TLS: "
            "give --upstream-trust, and not --dial plaintext"
        )
    return {
        "upstreams": settings["upstream"],
        "upstream_tls": upstream_tls,
        "server_name": settings["upstream_server_name"],
        "upstream_authorization": settings["upstream_authorization"],
        "forward_credentials": settings["forward_credentials"],
        "unary": settings["unary"] or (),
    }


def _tls(settings: Settings, shared: zt.TLSConfig | None, dial: str) -> zt.TLSConfig | None:
    own = [setting.flag for setting in _TLS if setting.name in settings.given]
    if dial == "plaintext":
        if own:
            raise zt.ConfigurationError(f"give --dial plaintext or {own[0]}, not both")
        reason = "with --dial plaintext, upstreams have no certificate to check"
        _warn_of_dropped(settings, (*IDENTITIES, "crl", "profile", "cipher_suite", "group"), reason)
        return None
    if not own:
        return shared
    if shared is None and not settings["upstream_trust"]:
        raise zt.ConfigurationError(
            f"{own[0]} with --plaintext needs --upstream-trust: give the upstreams' CA, or system"
        )
    chosen: dict[str, Any] = {
        "client_certificate_chain_path": settings["upstream_certificate_chain"],
        "client_private_key_path": settings["upstream_private_key"],
        "private_key_password": settings["upstream_private_key_password"],
        "trust": settings["upstream_trust"],
        "crl_paths": settings["upstream_crl"] or (),
    }
    if shared is not None:
        chosen |= (_with_own_trust if chosen["trust"] else _with_shared_trust)(settings, shared)
        chosen |= {name: getattr(shared, name) for name in _RESTRICTIONS}
        chosen["allowed_identities"] = _identities(shared, chosen["profile"], own[0])
        reason = "gRPC servers have no node id or role; use --allowed-identity"
        _warn_of_dropped(settings, ("node_identity", "role_identity"), reason)
        if not (chosen["client_private_key_path"] or chosen["private_key_password"]):
            chosen["private_key_password"] = shared.private_key_password  # opens a trust store
    return _UpstreamTLS(**chosen)


def _with_shared_trust(settings: Settings, shared: zt.TLSConfig) -> dict[str, Any]:
    """Return the settings that verify upstreams against the listener's CAs."""
    trust: list[object] = [item for item in shared.trust if item != "chain"]
    crls = (*(settings["upstream_crl"] or ()), *shared.crl_paths)
    chosen: dict[str, Any] = {"trust": trust, "crl_paths": crls, "profile": shared.profile}
    if "chain" in shared.trust:  # which would now mean the chain for upstreams
        trust += _own_chains(shared)
        chosen["_listener_files"] = shared.files()
    return chosen


def _with_own_trust(settings: Settings, shared: zt.TLSConfig) -> dict[str, Any]:
    """Return the listener's profile and CRLs, as far as they can restrict ``--upstream-trust``."""
    # Every profile but "strict" omits checks of "standard", such as that of the host name.
    profile = "strict" if shared.profile == "strict" else "standard"
    if profile != shared.profile:
        reason = "with --upstream-trust, upstreams must meet the profile standard"
        _warn_of_dropped(settings, ("profile",), reason)
    if shared.crl_paths and not settings["upstream_crl"]:
        _logger.warning(
            "--crl applies to upstreams only if their CA has signed one of its lists: with "
            "--upstream-trust, give --upstream-crl to refuse those that no list covers"
        )
    return {"profile": profile, "_listener_crls": shared.crl_paths}


def _identities(shared: zt.TLSConfig, profile: str, cause: str) -> tuple[str, ...]:
    """Return the patterns for upstreams. One that proves its host name needs no grant as well."""
    if not shared.verify_hostname or profile in ("spiffe", "zeebe"):
        return tuple(shared.allowed_identities)
    denials = tuple(pattern for pattern in shared.allowed_identities if pattern.startswith("!"))
    if denials != shared.allowed_identities:
        _logger.warning(
            "--allowed-identity grants apply to clients only: with %s, an upstream needs the name "
            "that is dialled instead. Denials apply to both",
            cause,
        )
    return denials


def _warn_of_dropped(settings: Settings, names: Iterable[str], reason: str) -> None:
    for name in names:
        if name in settings.given:
            _logger.warning("%s applies to clients only: %s", settings.table[name].flag, reason)


def _own_chains(tls: zt.TLSConfig) -> Iterator[object]:
    """Yield the listener's certificate chains as items of ``trust``."""
    for prefix in ("", "client_"):
        if chain := tls._own(f"{prefix}certificate_chain") or tls._own(f"{prefix}private_key"):
            yield partial(_chain_in, chain, tls)  # a function, so that each reload reads it again


def _chain_in(source: bytes | str | PathLike[str], tls: zt.TLSConfig) -> bytes:
    """Return a chain as PEM. It may be in a PKCS#12 file, which the listener's password opens."""
    found = Material.read_chain(source, read_password(tls.private_key_password))
    return _Chain("".join(map(ssl.DER_cert_to_PEM_cert, found)).encode())
