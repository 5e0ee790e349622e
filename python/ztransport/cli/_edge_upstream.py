"""The settings of `ztransport edge` for upstreams."""

from __future__ import annotations

import logging
import ssl
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import ztransport as zt
from ztransport._ztransport import Material
from ztransport.cli._settings import Setting, under
from ztransport.cli._values import ADDRESS, FILE, FLAG, NAME, PASSWORD
from ztransport.security import read_password

if TYPE_CHECKING:
    from collections.abc import Iterator
    from os import PathLike
    from pathlib import Path

    from ztransport.cli._settings import Settings

_TLS: Final = (
    Setting("upstream_trust", FILE, "CAs for upstreams, or system; by default --trust.", many=True),
    Setting("upstream_certificate_chain", FILE, "The edge's client certificate for upstreams."),
    Setting("upstream_private_key", FILE, "Private key for upstreams: PEM, DER or PKCS#12."),
    Setting(
        "upstream_private_key_password", PASSWORD, "That key's password: env:NAME or file:PATH."
    ),
    Setting("upstream_crl", FILE, "Certificate revocation list for upstreams.", many=True),
)

_RESTRICTIONS: Final = ("profile", "crl_paths", "cipher_suites", "groups")
"""The listener's settings that go with its trust, if upstreams have none of their own."""

_logger = logging.getLogger("ztransport")

UPSTREAM: Final = under(
    "Upstreams",
    Setting("upstream", ADDRESS, "gRPC server, such as Zeebe's gateway.", many=True),
    *_TLS,
    Setting("upstream_server_name", NAME, "The name in upstreams' certificates, if not the host."),
    Setting(
        "upstream_authorization",
        PASSWORD,
        "The edge's own token or authorization header for upstreams: env:NAME or file:PATH.",
    ),
    Setting("forward_credentials", FLAG, "Forward clients' authorization header.", False),
)


@dataclass(frozen=True, kw_only=True)
class _UpstreamTLS(zt.TLSConfig):
    """The settings for upstreams, whose trust may come from files of the listener."""

    _listener_files: tuple[Path, ...] = ()

    def files(self) -> tuple[Path, ...]:
        return (*super().files(), *self._listener_files)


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
    }


def _tls(settings: Settings, shared: zt.TLSConfig | None, dial: str) -> zt.TLSConfig | None:
    own = [one.flag for one in _TLS if one.name in settings.given]
    if dial == "plaintext":
        if own:
            raise zt.ConfigurationError(f"give --dial plaintext or {own[0]}, not both")
        return None
    if not own:
        return shared
    chosen = _trust(settings, shared, own[0])
    chosen["crl_paths"] = (*(settings["upstream_crl"] or ()), *chosen.get("crl_paths", ()))
    return _UpstreamTLS(
        client_certificate_chain_path=settings["upstream_certificate_chain"],
        client_private_key_path=settings["upstream_private_key"],
        private_key_password=settings["upstream_private_key_password"],
        verify_hostname=settings["verify_hostname"],
        **chosen,
    )


def _trust(settings: Settings, shared: zt.TLSConfig | None, cause: str) -> dict[str, Any]:
    """Return the settings that verify upstreams: only ``--upstream-trust`` changes them."""
    if settings["upstream_trust"]:
        for name in ("profile", "cipher_suite", "group"):
            if name in settings.given:
                text = (
                    "%s applies to clients only: with %s, upstreams have TLS settings of their own"
                )
                _logger.warning(text, settings.table[name].flag, cause)
        return {"trust": settings["upstream_trust"]}
    if shared is None:
        raise zt.ConfigurationError(
            f"{cause} with --plaintext needs --upstream-trust: give the upstreams' CA, or system"
        )
    trust: list[object] = [one for one in shared.trust if one != "chain"]
    chosen: dict[str, Any] = {"trust": trust, "allowed_identities": _identities(shared)}
    if "chain" in shared.trust:  # which would now mean the chain for upstreams
        trust += _own_chains(shared)
        chosen["_listener_files"] = shared.files()
    return chosen | {name: getattr(shared, name) for name in _RESTRICTIONS}


def _identities(tls: zt.TLSConfig) -> tuple[str, ...]:
    """Return the patterns for upstreams. One that proves its host name needs no grant as well."""
    if tls.verify_hostname and tls.profile not in ("spiffe", "zeebe"):
        return tuple(one for one in tls.allowed_identities if one.startswith("!"))
    return tls.allowed_identities


def _own_chains(tls: zt.TLSConfig) -> Iterator[object]:
    """Yield the listener's certificate chains as items of ``trust``."""
    for prefix in ("", "client_"):
        if chain := tls._own(f"{prefix}certificate_chain") or tls._own(f"{prefix}private_key"):
            yield partial(_chain_in, chain, tls)  # a function, so that each reload reads it again


def _chain_in(source: bytes | str | PathLike[str], tls: zt.TLSConfig) -> bytes:
    """Return a chain as PEM. It may be in a PKCS#12 file, which the listener's password opens."""
    found = Material.read_certificates(source, read_password(tls.private_key_password))
    return "".join(map(ssl.DER_cert_to_PEM_cert, found)).encode()
