"""Finds TLS options that a command accepts, but that have no effect with its other options."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from ztransport._errors import ConfigurationError

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport.cli._settings import Settings

IDENTITIES: Final = ("allowed_identity", "node_identity", "role_identity")
"""The options that refuse peers by the names in their certificates."""

_CLIENT_CERTIFICATE: Final = ("client_certificate_chain", "client_private_key")
_UPSTREAM_FILES: Final = ("trust", "crl", "certificate_chain", "private_key")

_logger = logging.getLogger("ztransport")


def check_unused_tls(settings: Settings) -> None:
    """Log each option that differs from its default and has no effect, with the reason.

    Raises `ConfigurationError` for a revocation list that checks nobody.
    """
    unverified = _without_tls_clients(settings) or _without_client_certificates(settings)
    if settings["crl"] and (reason := _because(_without_tls_servers(settings), unverified)):
        raise ConfigurationError(f"--crl checks nobody{reason}; otherwise remove --crl")
    for names, reason in _unused(settings):
        for setting in (settings.table[name] for name in names):
            value = settings[setting.name]
            if reason and value not in (setting.default, ()):
                flag = f"--no-{setting.flag[2:]}" if value is False else setting.flag
                _logger.warning("%s has no effect%s", flag, reason)
    if settings["profile"] == "spiffe" and _is_set(settings, "verify_hostname"):
        _logger.warning(
            "--verify-hostname has no effect with --profile spiffe, which never checks host names: "
            "name the servers with --allowed-identity"
        )


def _unused(settings: Settings) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield names of options, and why they have no effect; empty if they have one."""
    given, listens = settings.given, "listen" in settings.table
    inbound, outbound = _without_tls_clients(settings), _without_tls_servers(settings)
    unverified = inbound or _without_client_certificates(settings)
    yield ("accept_absent_alpn",), _because(inbound)
    if not listens:
        yield ("accept",), _because(inbound)
    if not listens or settings["client_auth"] != "required":  # A node warns of that itself.
        yield ("client_auth",), _because(inbound)
    yield ("verify_hostname",), _because(outbound)
    has_http2 = "upstreams must always negotiate HTTP/2" if "upstream" in given else ""
    yield ("require_alpn",), _because(outbound or has_http2)
    has_own = any(f"upstream_{name}" in given for name in _UPSTREAM_FILES)
    own = "upstreams get only --upstream-certificate-chain" if has_own else ""
    replaced = "--upstream-trust verifies the upstreams" if "upstream_trust" in given else ""
    verifies_nobody = _because(outbound or replaced, unverified)
    if verifies_nobody or "chain" not in settings["trust"]:  # "chain" includes the client's chain.
        yield _CLIENT_CERTIFICATE, _because(outbound or own)
    yield ("close_at_expiry",), _because(outbound, unverified)
    if listens and unverified and not outbound and not _is_set(settings, "client_auth"):
        yield ("crl",), f" on clients{_because(unverified)}"
    if settings["profile"] != "strict":  # That profile does not start without the option.
        # The node still finds its own CA there, to warn before that expires.
        yield ("trust",), verifies_nobody and f" on peers{verifies_nobody}"
    if "token_endpoint" not in given:
        yield ("private_key", "cipher_suite", "group"), _because(inbound, outbound)


def _because(*reasons: str) -> str:
    """Join the reasons if all of them apply."""
    return f", as {', and '.join(reasons)}" if all(reasons) else ""


def _is_set(settings: Settings, name: str) -> bool:
    """Whether the user has given a setting. Zeebe's configuration also fills in defaults."""
    return name in settings.without_options or bool(settings.values_of(name))


def _without_tls_clients(settings: Settings) -> str:
    if "listen" not in settings.table:
        return "this command has no clients"
    return "--accept plaintext admits no TLS client" if settings["accept"] == "plaintext" else ""


def _without_tls_servers(settings: Settings) -> str:
    if "listen" in settings.table and "broker" not in settings.table:
        return "a broker dials no server"
    return "--dial plaintext dials without TLS" if settings["dial"] == "plaintext" else ""


def _without_client_certificates(settings: Settings) -> str:
    if settings["client_auth"] != "none" or any(settings[name] for name in IDENTITIES):
        return ""
    return "no client is asked for a certificate: give --client-auth required"
