"""Warns of a listener that admits more clients than its settings suggest.

Each of these setups has valid uses, such as a migration to TLS, so none is refused.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator

    from ztransport._ztransport import Material
    from ztransport.config import Accept
    from ztransport.security import TLSConfig

is_command: Final = ContextVar("is_command", default=False)
"""Whether a command opens the node, so that warnings must name its options."""

_SPELLINGS: Final = {
    "accept": ('accept="{}"', "--accept {}"),
    "client_auth": ('client_auth="{}"', "--client-auth {}"),
    "trust": ('trust=["{}"]', "--trust {}"),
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
        self._system_ca: str | None = None
        self._logged: list[str] = []

    def inspect(self, material: Material) -> None:
        """Compare newly loaded trust with the system's CAs. This reads files, so it blocks."""
        if self._tls is not None and _authenticates_any_name(self._tls):
            self._system_ca = material._system_ca()

    def listen(self, node_id: str, accept: Accept) -> None:
        """Record that the node listens."""
        self._listener = node_id, accept
        self.warn()

    @property
    def binds_node_ids(self) -> bool:
        """Whether a peer's node id must match its certificate."""
        return self._tls is not None and bool(self._tls.node_identities)

    @property
    def grants_names(self) -> bool:
        """Whether only peers with certain names in their certificates are admitted."""
        return self._tls is not None and _restricts(_grants(self._tls))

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

    def _warnings(self, tls: TLSConfig, accept: Accept) -> Iterator[str]:
        spell = self._spell
        if tls.client_auth == "required" and accept != "tls" and not _has_identity_rules(tls):
            yield (
                f"{spell('accept', accept)} admits everybody in plaintext, despite "
                f"{spell('client_auth', 'required')}: use {spell('accept', 'tls')} once all "
                "clients have moved"
            )
        if self._system_ca is not None and accept != "plaintext":
            yield self._of_system_ca(tls)

    def _of_system_ca(self, tls: TLSConfig) -> str:
        spell = self._spell
        trust, issuer = "this trust", f"{self._system_ca}, which leads to a system CA"
        note = ". If your private CA is installed in the system, only names end this warning"
        if "system" in tls.trust:
            trust, issuer, note = spell("trust", "system"), "any system CA", ""
        elif tls.trust == ("chain",):
            trust = f"the default {spell('trust', 'chain')}"
        if tls.client_auth != "none":
            trust = f"{spell('client_auth', tls.client_auth)} with {trust}"
        return (
            f"{trust} admits everybody who has a client certificate from {issuer}: trust only a "
            f"private CA with {spell('trust', 'FILE')}, or name your clients with "
            f"{spell('grant', 'PATTERN')}{note}"
        )

    def _spell(self, setting: str, value: str = "") -> str:
        in_program, in_command = _SPELLINGS[setting]
        return (in_command if self._is_command else in_program).format(value)


def _authenticates_any_name(tls: TLSConfig) -> bool:
    """Whether clients are asked for a certificate, and any from a trusted CA is enough."""
    if tls.client_auth == "none" and not _has_identity_rules(tls):
        return False
    grants = _grants(tls)
    is_own_domain = tls.profile == "spiffe" and not grants
    return not (is_own_domain or _restricts(grants) or _restricts(tls.node_identities.values()))


def _has_identity_rules(tls: TLSConfig) -> bool:
    """Whether peers' names are checked, which requires a certificate and so excludes plaintext."""
    return bool(tls.allowed_identities or tls.node_identities or tls.role_identities)


def _grants(tls: TLSConfig) -> list[str]:
    return [pattern for pattern in tls.allowed_identities if not pattern.startswith("!")]


def _restricts(patterns: Collection[str]) -> bool:
    """Whether there are patterns, and each has a part that a client cannot choose."""
    names = (one.rpartition("://")[2].replace("{node_id}", "*") for one in patterns)
    return bool(patterns) and all(name.strip("*./") for name in names)
