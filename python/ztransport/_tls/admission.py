"""Checks whom a listener admits.

A node refuses to listen with settings that would not restrict its clients as intended. Risky
settings with valid uses, such as a migration to TLS, get a warning. A reload only warns, because
its failure would hold back a renewed certificate.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from ztransport._errors import ConfigurationError
from ztransport._security import Unstated

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport._tls.settings import TLSConfig
    from ztransport._ztransport import Material
    from ztransport.config import Accept

is_command: Final = ContextVar("is_command", default=False)
"""Whether a command opens the node, so that errors name its flags instead of Python arguments."""

_SPELLINGS: Final = {
    "accept": ('accept="{}"', "--accept {}"),
    "client_auth": ('client_auth="{}"', "--client-auth {}"),
    "trust": ('trust=["{}"]', "--trust {}"),
    "crl": ("crl_paths", "--crl"),
    "grant": ('allowed_identities=["{}"]', "--allowed-identity {}"),
}
"""How a program and a command write each setting."""

_logger = logging.getLogger("ztransport")


class Admission:
    """Checks whom a node admits: when it begins to listen, and after each reload."""

    def __init__(self, tls: TLSConfig | None) -> None:
        self._tls = tls
        self._is_command = is_command.get()
        self._listener: tuple[str, Accept] | None = None
        self._refuses_public_clients = False
        self._sole_public_ca: str | None = None
        self._system_ca: str | None = None
        self._logged: list[str] = []

    def inspect(self, material: Material) -> None:
        """Record which kinds of CA newly loaded TLS settings trust. This blocks on file reads."""
        self._refuses_public_clients = material._refuses_public_clients()
        if self._refuses_public_clients:
            self._sole_public_ca = material._sole_public_ca()
        if material._admits_any_name():
            self._system_ca = material._system_ca()

    def check(self, accept: Accept, *, dials_tls: bool) -> None:
        """Raise `ConfigurationError` if the node must not begin to listen."""
        if self._tls is not None:
            for text in self._refusals(self._tls, accept, dials_tls=dials_tls):
                raise ConfigurationError(text)

    def listen(self, node_id: str, accept: Accept) -> None:
        """Record that the node listens."""
        self._listener = node_id, accept
        self.warn()

    @property
    def binds_node_ids(self) -> bool:
        """Whether a peer's node id must match its certificate."""
        return self._tls is not None and bool(self._tls.node_identities)

    def warn(self) -> None:
        """Log the warnings that did not apply at the previous check."""
        if self._tls is None or self._listener is None:
            return
        node_id, accept = self._listener
        before, self._logged = self._logged, list(self._warnings(self._tls, accept))
        for text in self._logged:
            if text not in before:
                with suppress(Exception):  # Log handlers are application code, and may raise.
                    _logger.warning("%s: %s", node_id, text)

    def _refusals(self, tls: TLSConfig, accept: Accept, *, dials_tls: bool) -> Iterator[str]:
        spell, accepts_tls = self._spell, accept != "plaintext"
        if accepts_tls and self._refuses_public_clients and "system" in tls.trust:
            yield (
                f"{spell('trust', 'system')} would admit everybody who has a client certificate "
                f"from any system CA: {self._remedy()}"
            )
        if accepts_tls and self._sole_public_ca is not None:
            yield self._public_ca_text()
        verifies_clients = tls.client_auth != "none" or _has_identity_rules(tls)
        if not tls.crl_paths or (accepts_tls and verifies_clients):
            return
        if not dials_tls:
            yield (
                f"{spell('crl')} checks nobody, as the node neither dials with TLS nor asks for "
                f"certificates: accept TLS with {spell('client_auth', 'required')}, or remove it"
            )
        if accepts_tls and isinstance(tls.client_auth, Unstated):
            yield (
                f"{spell('crl')} checks no client, as none is asked for a certificate: give "
                f"{spell('client_auth', 'required')}, or {spell('client_auth', 'none')} if the "
                "lists are only for dialled servers"
            )

    def _warnings(self, tls: TLSConfig, accept: Accept) -> Iterator[str]:
        spell = self._spell
        if tls.client_auth == "required" and accept != "tls" and not _has_identity_rules(tls):
            yield (
                f"{spell('accept', accept)} admits everybody in plaintext, despite "
                f"{spell('client_auth', 'required')}: use {spell('accept', 'tls')} once all "
                "clients have moved"
            )
        if self._sole_public_ca is not None and accept != "plaintext":
            yield self._public_ca_text()
        if self._system_ca is not None and accept != "plaintext":
            yield self._system_ca_text(tls)

    def _public_ca_text(self) -> str:
        return (
            f"only public CAs are trusted, such as {self._sole_public_ca}, and they admit no "
            f"client unless names are granted: {self._remedy()}"
        )

    def _system_ca_text(self, tls: TLSConfig) -> str:
        spell = self._spell
        trust = (
            f"the default {spell('trust', 'chain')}" if tls.trust == ("chain",) else "this trust"
        )
        if tls.client_auth != "none":
            trust = f"{spell('client_auth', tls.client_auth)} with {trust}"
        return (
            f"{trust} admits everybody who has a client certificate from {self._system_ca}, which "
            f"leads to a system CA: {self._remedy()}. If your private CA is installed in the "
            "system, only names end this warning"
        )

    def _remedy(self) -> str:
        return (
            f"trust only a private CA with {self._spell('trust', 'FILE')}, or name your clients "
            f"with {self._spell('grant', 'PATTERN')}"
        )

    def _spell(self, setting: str, value: str = "") -> str:
        in_program, in_command = _SPELLINGS[setting]
        return (in_command if self._is_command else in_program).format(value)


def _has_identity_rules(tls: TLSConfig) -> bool:
    """Whether peers' names are checked, which requires a certificate and so excludes plaintext."""
    return bool(tls.allowed_identities or tls.node_identities or tls.role_identities)
