"""The settings of `ztransport edge` for upstreams."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

import ztransport as zt
from ztransport.cli._settings import Setting, under
from ztransport.cli._values import ADDRESS, FILE, FLAG, NAME, PASSWORD

if TYPE_CHECKING:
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


def upstream_arguments(settings: Settings, tls: zt.TLSConfig | None, dial: str) -> dict[str, Any]:
    """Return keyword arguments for `open_upstream_edge`; ``tls`` is that of the listener."""
    return {
        "upstreams": settings["upstream"],
        "upstream_tls": _tls(settings, tls, dial),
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
    _warn_of_listener_settings(settings, own[0])
    return zt.TLSConfig(
        trust=settings["upstream_trust"] or settings.given.get("trust", ("system",)),
        client_certificate_chain_path=settings["upstream_certificate_chain"],
        client_private_key_path=settings["upstream_private_key"],
        private_key_password=settings["upstream_private_key_password"],
        crl_paths=settings["upstream_crl"] or (),
        verify_hostname=settings["verify_hostname"],
    )


def _warn_of_listener_settings(settings: Settings, cause: str) -> None:
    """Warn about restrictions that no longer apply to upstreams, because of the flag ``cause``."""
    names = ["profile", "cipher_suite", "group"]
    if not (settings["upstream_trust"] or settings["upstream_crl"]):
        names.append("crl")
    for name in names:
        if name in settings.given:
            text = "%s applies to clients only: with %s, upstreams have TLS settings of their own"
            _logger.warning(text, settings.table[name].flag, cause)
