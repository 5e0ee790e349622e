"""The command `ztransport edge`."""

from __future__ import annotations

import logging
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Final, get_args

import ztransport as zt
from ztransport.cli._command import run_with_settings
from ztransport.cli._node import node_table
from ztransport.cli._server import BROKERS, SERVER, serve, server_arguments
from ztransport.cli._settings import Setting, Settings
from ztransport.cli._values import FILE, FLAG, NAME, Kind, choice
from ztransport.edge.access import Access
from ztransport.edge.audit import AuditLog, OnFailure
from ztransport.edge.authentication import Authentication, Authenticator, Certificates, Proxy
from ztransport.edge.role import STREAMS_MAX, open_edge

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

EDGE: Final = (
    Setting("access", FILE, "Access rules (TOML).", required=True),
    Setting(
        "only_log_refusals",
        FLAG,
        "Log and allow what the rules would deny. Bad credentials are still refused.",
        False,
    ),
    Setting("issuer", Kind("URL"), "Accept access tokens of this identity provider."),
    Setting("audience", NAME, "The claim aud that tokens must have."),
    Setting("issuer_trust", FILE, "CAs for the provider; by default the system's."),
    Setting("certificates", FLAG, "Name callers by their client certificates.", False),
    Setting("users", FILE, "Accept the passwords in this file of `ztransport users`."),
    Setting("directory", Kind("URL"), "Accept the passwords of this LDAP server."),
    Setting("user_dn", Kind("DN"), "A user's entry, as in uid={name},ou=people,dc=example."),
    Setting(
        "proxy", Kind("PEER"), "Address, network or certificate name of a trusted proxy.", many=True
    ),
    Setting("proxy_identity", Kind("HEADER"), "Header in which the proxy names the caller."),
    Setting("proxy_certificate", Kind("HEADER"), "Header with the client's certificate."),
    Setting("audit", Kind("FOLDER"), "Write a signed audit log here."),
    Setting("audit_key", FILE, "Its signing key, made by `ztransport audit key`."),
    Setting(
        "audit_failure",
        choice(*get_args(OnFailure)),
        "What happens to calls while the audit log cannot be written.",
        "refuse",
    ),
)

TOGETHER: Final = (("issuer", "audience"), ("directory", "user_dn"), ("audit", "audit_key"))
NEEDS: Final = {
    "issuer_trust": "issuer",
    "proxy_identity": "proxy",
    "proxy_certificate": "proxy",
    "audit_failure": "audit",
}


def _check(settings: Settings) -> None:
    """Refuse settings that would have no effect."""
    given, table = settings.given, settings.table
    for one, other in TOGETHER:
        if (one in given) != (other in given):
            both = f"{table[one].flag} and {table[other].flag}"
            raise zt.ConfigurationError(f"{both} go together: give both or none")
    for one, other in NEEDS.items():
        if one in given and other not in given:
            raise zt.ConfigurationError(f"{table[one].flag} needs {table[other].flag}")
    gets_certificates = settings["client_auth"] != "none" or settings["proxy_certificate"]
    if settings["certificates"] and not gets_certificates:
        raise zt.ConfigurationError(
            "--certificates needs --client-auth optional: the edge asks no client for a certificate"
        )


def _authenticators(settings: Settings) -> Iterator[Authenticator]:
    """Make what the settings name; only that is imported, because it takes a while."""
    if settings["issuer"]:
        from ztransport.edge.tokens import Tokens

        yield Tokens(settings["issuer"], settings["audience"], trust=settings["issuer_trust"])
    if settings["users"]:
        from ztransport.edge.passwords import Passwords

        yield Passwords(settings["users"])
    if settings["directory"]:
        from ztransport.edge.directory import Directory

        yield Directory(settings["directory"], settings["user_dn"])
    if settings["certificates"]:
        yield Certificates()


def _proxies(settings: Settings) -> Iterator[Proxy]:
    if settings["proxy"]:
        yield Proxy(
            peers=settings["proxy"],
            identity_header=settings["proxy_identity"] or "",
            certificate_header=settings["proxy_certificate"] or "",
        )


async def _edge(settings: Settings) -> None:
    """Authenticate, authorise and audit the gRPC calls of client applications."""
    _check(settings)
    arguments = settings.fields(BROKERS) | server_arguments(settings)
    authentication = Authentication(_authenticators(settings), proxies=_proxies(settings))
    await authentication.check()
    access = Access(settings["access"], enforce=not settings["only_log_refusals"])
    async with AsyncExitStack() as stack:
        audit = None
        if folder := settings["audit"]:
            log = AuditLog(folder, settings["audit_key"], on_failure=settings["audit_failure"])
            audit = await stack.enter_async_context(log)
        opened = open_edge(access=access, authentication=authentication, audit=audit, **arguments)
        edge = await stack.enter_async_context(opened)
        await serve(settings, edge.node, brokers=edge.brokers.described())


def main(arguments: Sequence[str] | None = None) -> None:
    """Run an edge until it is stopped."""
    logging.getLogger("ztransport.edge").setLevel(logging.INFO)  # it reports reloaded files
    table = (*SERVER, *BROKERS, *EDGE, *node_table("edge", streams_max=STREAMS_MAX))
    run_with_settings("edge", _edge, table, arguments)
