"""The settings of a node, which servers and `ztransport request` share."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import itertools
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, get_args

import ztransport as zt
from ztransport import config
from ztransport._tls.settings import ClientAuth, Profile, is_pem
from ztransport.cli._settings import Setting, under
from ztransport.cli._values import (
    BYTES,
    COUNT,
    FILE,
    FLAG,
    MILLISECONDS,
    NAME,
    PAIR,
    PASSWORD,
    Kind,
    choice,
)

if TYPE_CHECKING:
    from ztransport.cli._settings import Settings

NODE_COMMON: Final = {
    *("config", "cluster", "node_id", "plaintext"),
    *("certificate_chain", "private_key", "private_key_password", "trust"),
}
"""The node settings that most users need, which ``--help`` describes."""

TLS: Final = under(
    "TLS",
    Setting(
        "certificate_chain",
        FILE,
        "This node's certificate and its issuers.",
        field="certificate_chain_path",
    ),
    Setting("private_key", FILE, "Private key: PEM, DER or PKCS#12.", field="private_key_path"),
    Setting("private_key_password", PASSWORD, "The key's password: env:NAME or file:PATH."),
    Setting(
        "client_certificate_chain",
        FILE,
        "A separate certificate chain for outgoing connections. By default, outgoing connections "
        "use --certificate-chain.",
        field="client_certificate_chain_path",
    ),
    Setting(
        "client_private_key",
        FILE,
        "The private key of --client-certificate-chain.",
        field="client_private_key_path",
    ),
    Setting(
        "trust",
        FILE,
        "CAs to trust: a file, `system`, or `chain` for this node's own certificate chain.",
        ("chain",),
        many=True,
    ),
    Setting(
        "client_auth",
        choice(*get_args(ClientAuth)),
        "Whether clients need a certificate.",
        "none",
    ),
    Setting(
        "verify_hostname",
        FLAG,
        "Check that a server's certificate has the host name to which this node connects.",
        True,
    ),
    Setting(
        "allowed_identity",
        Kind("PATTERN"),
        "Admit only peers whose certificate has a name that matches PATTERN. Write !PATTERN to "
        "refuse the peers that match.",
        many=True,
        field="allowed_identities",
    ),
    Setting(
        "node_identity",
        PAIR,
        "Let a peer use the node id NAME only if a name in its certificate matches the pattern "
        "VALUE.",
        many=True,
        field="node_identities",
    ),
    Setting(
        "role_identity",
        PAIR,
        "Let a peer claim the role NAME only if a name in its certificate matches the pattern "
        "VALUE.",
        many=True,
        field="role_identities",
    ),
    Setting(
        "profile",
        choice(*get_args(Profile)),
        "The set of rules that certificates must meet.",
        "standard",
    ),
    Setting("crl", FILE, "Certificate revocation list.", many=True, field="crl_paths"),
    Setting(
        "accept",
        choice(*get_args(config.Accept)),
        "Whether incoming connections must use TLS, must use plaintext, or may use either "
        "(permissive).",
        "tls",
    ),
    Setting(
        "dial",
        choice(*get_args(config.Dial)),
        "Use TLS or plaintext for outgoing connections.",
        "tls",
    ),
    Setting(
        "close_at_expiry", FLAG, "Replace a connection when the peer's certificate expires.", False
    ),
    Setting("require_alpn", FLAG, "Refuse servers that do not negotiate ALPN.", True),
    Setting(
        "accept_absent_alpn",
        FLAG,
        "Accept clients that offer no ALPN, such as TLS scanners.",
        False,
    ),
    Setting(
        "cipher_suite",
        NAME,
        "Allow this TLS 1.3 cipher suite, given by its IANA name. List the preferred suite first. "
        "By default, all three supported suites are allowed.",
        many=True,
        field="cipher_suites",
    ),
    Setting(
        "group",
        NAME,
        "Allow this key exchange group; by default X25519MLKEM768, X25519 and secp256r1. A "
        "server prefers a post-quantum group, in whatever order you list the groups.",
        many=True,
        field="groups",
    ),
)


def node_table(node_id: str, *, speaks_grpc: bool = False, **limits: int) -> tuple[Setting, ...]:
    """Return the settings of any node, with this default name and these default limits."""
    node = under(
        "Node",
        Setting("config", FILE, "Settings file.", many=True),
        Setting("cluster", NAME, "Cluster name, which peers must share.", required=True),
        Setting("node_id", NAME, "This node's name.", node_id),
        Setting(
            "log_level",
            choice("debug", "info", "warning", "error"),
            "Minimum level of log messages.",
            "warning",
        ),
    )
    plaintext = Setting("plaintext", FLAG, "Disable TLS.", False, heading="TLS")
    return (*node, *TLS, plaintext, *_limits(limits, speaks_grpc=speaks_grpc))


def _limits(defaults: dict[str, int], *, speaks_grpc: bool) -> list[Setting]:
    texts = _descriptions()
    return [
        Setting(
            name,
            _unit(name),
            texts.get(name, f"See Limits.{name}."),
            default,
            heading=_heading(name, speaks_grpc=speaks_grpc),
        )
        for name, default in (dataclasses.asdict(zt.Limits()) | defaults).items()
    ]


def _heading(limit: str, *, speaks_grpc: bool) -> str:
    """Return a limit's heading. Each command accepts all limits, so commands can share a file."""
    if limit.startswith("grpc_") and speaks_grpc:
        return "Limits of gRPC"
    if limit.startswith(("grpc_", "zeebe_")):
        return "Limits without effect on this command"
    return "Limits"


def _unit(name: str) -> Kind:
    return MILLISECONDS if name.endswith("_ms") else BYTES if "bytes" in name else COUNT


def _descriptions() -> dict[str, str]:
    """Return the first paragraph of each `Limits` field's docstring, parsed from the source."""
    found = {}
    with suppress(OSError):
        module = ast.parse(inspect.getsource(config))
        body = next(
            n.body for n in module.body if isinstance(n, ast.ClassDef) and n.name == "Limits"
        )
        for pair in itertools.pairwise(body):
            match pair:
                case ast.AnnAssign(ast.Name(name)), ast.Expr(ast.Constant(str(text))):
                    found[name] = " ".join(text.partition("\n\n")[0].replace("`", "").split())
    return found


def node_arguments(settings: Settings, *, listens: bool = True) -> dict[str, Any]:
    """Return keyword arguments for `open_node`. Raises `ConfigurationError`."""
    # A limit that is left out can be raised by those that it depends on.
    limits = {
        field.name: settings[field.name]
        for field in dataclasses.fields(zt.Limits)
        if field.name in settings.given or settings[field.name] != field.default
    }
    return {
        "cluster": settings["cluster"],
        "node_id": settings["node_id"],
        "tls": _tls(settings, listens=listens),
        "limits": zt.Limits(**limits),
    }


def _tls(settings: Settings, *, listens: bool) -> zt.TLSConfig | None:
    chosen = [setting.flag for setting in TLS if settings.given.get(setting.name, "none") != "none"]
    if settings["plaintext"]:
        if chosen:
            raise zt.ConfigurationError(f"give --plaintext or TLS settings ({chosen[0]}), not both")
        return None
    if not settings["private_key"] and (listens or "trust" not in settings.given):
        needed = "--certificate-chain and --private-key" if listens else "--trust FILE"
        raise zt.ConfigurationError(f"give {needed}, or --plaintext")
    fields = settings.fields(TLS)
    for setting in TLS:
        if setting.kind is PAIR:
            fields[setting.field] = mapping(settings, setting.name)
        elif setting.kind is FILE and is_pem(settings[setting.name]):
            fields[setting.name] = fields.pop(setting.field)
    return zt.TLSConfig(**fields)


def mapping(settings: Settings, name: str) -> dict[str, str]:
    """Return a setting's ``NAME=VALUE`` pairs. Raises `ConfigurationError` for a repeated name."""
    pairs = settings[name] or ()
    if len(found := dict(pairs)) != len(pairs):
        raise zt.ConfigurationError(f"{settings.table[name].flag} has a name twice: keep one")
    return found
