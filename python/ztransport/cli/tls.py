"""The commands `ztransport certs` and `ztransport tls`."""

from __future__ import annotations

import datetime
import json
import os
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ztransport._errors import ConfigurationError
from ztransport.cli._terminal import printable

# The commands import cryptography themselves, so that all other commands run without it.
if TYPE_CHECKING:
    from cryptography import x509

    from ztransport.certs import Authority, Leaf

__all__ = ["certs", "tls"]

PROBLEMS = 1
AUTHORITY_DAYS = 3650
LEAF_DAYS = 365
DAYS_MAX = 36_500

_KEY_PATTERNS = (b"/ca.key", b"/*.key.pem")

certs = typer.Typer(no_args_is_help=True, help="Create and inspect development certificates.")
tls = typer.Typer(no_args_is_help=True, help="Diagnose certificates and TLS servers.")

Folder = Annotated[Path, typer.Argument(help="Folder of the CA and its certificates.")]
Json = Annotated[bool, typer.Option("--json", help="Print JSON instead of text.")]
Days = Annotated[
    int, typer.Option(min=1, max=DAYS_MAX, help="Validity of the certificates in days.")
]


@tls.callback()
def _tls() -> None:
    """Keep `check` a subcommand: typer would collapse a group with only one command."""


@certs.command("init")
def certs_init(
    folder: Folder,
    nodes: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="NODE=NAME[,NAME]...", help="Each node, and the names for its certificate."
        ),
    ] = None,
    name: Annotated[str, typer.Option(help="The CA's common name.")] = "cluster.local",
    days: Days = LEAF_DAYS,
) -> None:
    """Create a CA, and a certificate chain and private key for each NODE.

    NAME is a host name, an IP address or a URI. The folder's .gitignore lists the private keys.

    Example: ztransport certs init pki a=127.0.0.1 b=b.example
    """
    from ztransport.certs import AUTHORITY_NAMES, COMMON_NAME_LENGTH_MAX, create_authority

    if "=" in folder.name and not folder.is_dir():
        command = shlex.join(["ztransport", "certs", "init", "pki", str(folder)])
        raise ConfigurationError(f"name the folder first: {command}")
    if any(os.path.lexists(folder / file) for file in AUTHORITY_NAMES):
        raise ConfigurationError(f"{folder} has a CA; use `certs issue`, or choose another folder")
    if not 0 < len(name.encode()) <= COMMON_NAME_LENGTH_MAX:
        raise ConfigurationError(f"--name must have 1 to {COMMON_NAME_LENGTH_MAX} bytes")
    authority = create_authority(name, days=AUTHORITY_DAYS)
    _check_lifetime(authority, days)
    leaves: dict[str, Leaf] = {}
    for node in nodes or []:
        label, _, names = node.partition("=")
        if label in leaves:
            raise ConfigurationError(f"{label} is named twice: write {label}=NAME,NAME")
        _refuse_replacement(folder, label)
        leaves[label] = _issue(authority, label, [names], days)
    # Write the files only after all certificates are issued, so that an invalid argument leaves
    # none behind.
    folder.mkdir(parents=True, exist_ok=True)
    _ignore_keys_in_git(folder)
    _print_paths(authority.write(folder))
    for label, leaf in leaves.items():
        _print_paths(leaf.write(folder, label))


@certs.command("issue")
def certs_issue(
    folder: Folder,
    node: Annotated[str, typer.Argument(help="Base name of the chain and key files.")],
    names: Annotated[list[str], typer.Argument(help="Host names, addresses and URIs.")],
    days: Days = LEAF_DAYS,
    replace: Annotated[
        bool, typer.Option(help="Overwrite the node's chain and key files if they exist.")
    ] = False,
) -> None:
    """Issue a certificate with the CA in FOLDER.

    The certificate is valid for NAMES. The command writes it to NODE.chain.pem, and its private key
    to NODE.key.pem.
    """
    from ztransport.certs import load_authority

    try:
        authority = load_authority(folder)
    except ValueError as error:
        raise ConfigurationError(f"{folder}: cannot read the CA: {error}") from None
    if not replace:
        _refuse_replacement(folder, node)
    _check_lifetime(authority, days)
    leaf = _issue(authority, node, names, days)
    _ignore_keys_in_git(folder)
    _print_paths(leaf.write(folder, node))


def _ignore_keys_in_git(folder: Path) -> None:
    """Add the private keys to the folder's ``.gitignore``, so that ``git add .`` skips them."""
    file = folder / ".gitignore"
    content = file.read_bytes() if file.exists() else b""
    missing = [pattern for pattern in _KEY_PATTERNS if pattern not in content.splitlines()]
    if not missing:
        return
    with file.open("ab") as output:
        if content and not content.endswith(b"\n"):
            output.write(b"\n")
        output.writelines(pattern + b"\n" for pattern in missing)


def _check_lifetime(authority: Authority, days: int) -> None:
    """Refuse a CA that has expired, and warn if it expires before a new certificate."""
    end = authority._certificate.not_valid_after_utc
    remaining = end - datetime.datetime.now(datetime.UTC)
    remedy = "create a new CA with `ztransport certs init`, and add it to your nodes' trust"
    if remaining <= datetime.timedelta():
        raise ConfigurationError(f"the CA expired on {end:%Y-%m-%d}: {remedy}")
    if remaining < datetime.timedelta(days=days - 1):
        text = f"the CA expires on {end:%Y-%m-%d}, and its certificates stop working then"
        typer.echo(f"warning: {text}: {remedy}", err=True)


def _refuse_replacement(folder: Path, node: str) -> None:
    for path in (folder / f"{node}.key.pem", folder / f"{node}.chain.pem"):
        if os.path.lexists(path):
            remedy = "choose another name, or replace it with `ztransport certs issue --replace`"
            raise ConfigurationError(f"{path} exists already: {remedy}")


def _issue(authority: Authority, node: str, names: list[str], days: int) -> Leaf:
    names = [name.strip() for several in names for name in several.split(",")]
    if not node or Path(node).name != node or not all(names):
        raise ConfigurationError(
            f"node {node!r} has no plain name or no host name: write NODE=NAME, as in a=127.0.0.1"
        )
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=days)
    try:
        return authority.issue(names, not_after=end)
    except ValueError as error:
        raise ConfigurationError(f"no certificate can name {', '.join(names)}: {error}") from None


def _print_paths(paths: tuple[Path, ...]) -> None:
    for path in paths:
        typer.echo(path)


@certs.command("show")
def certs_show(
    files: Annotated[list[Path], typer.Argument(help="Certificate files.")], as_json: Json = False
) -> None:
    """Show every certificate in FILES."""
    from ztransport.certs import read_certificates

    shown = [_facts(path, found) for path in files for found in read_certificates(path)]
    if as_json:
        typer.echo(json.dumps(shown, indent=2))
        return
    for facts in shown:
        lines = (printable(f"{key:<10} {value}") for key, value in facts.items())
        typer.echo("\n".join(lines) + "\n")


def _facts(path: Path, found: x509.Certificate) -> dict[str, str]:
    from ztransport.cli import tls_check

    findings = tls_check.describe(found)
    return {"file": str(path), **findings}


@tls.command("check")
def tls_check_command(
    targets: Annotated[
        list[str],
        typer.Argument(
            metavar="FILE|HOST:PORT",
            help="Certificate and key files, or the address of a server.",
        ),
    ],
    profile: Annotated[
        str,
        typer.Option(
            help="The set of rules that certificates must meet: standard, strict, zeebe, spiffe "
            "or grpcio.",
            rich_help_panel="Verification",
        ),
    ] = "standard",
    trust: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATH",
            help="CAs to trust: a file, `system`, or `chain` for those in the checked chain. The "
            "default is `chain` for files, and `system` for a server.",
            rich_help_panel="Verification",
        ),
    ] = None,
    password: Annotated[
        str | None,
        typer.Option(metavar="SOURCE", help="The key's password: env:NAME or file:PATH."),
    ] = None,
    verify_hostname: Annotated[
        bool, typer.Option(help="Verify the server's host name.", rich_help_panel="Verification")
    ] = True,
    crl: Annotated[
        list[Path] | None,
        typer.Option(
            help="Certificate revocation list; repeatable.", rich_help_panel="Verification"
        ),
    ] = None,
    allowed_identity: Annotated[
        list[str] | None,
        typer.Option(
            metavar="PATTERN",
            help="Accept the certificate only if one of its names matches this pattern. Write "
            "!PATTERN to refuse a certificate that has a matching name. Repeatable.",
            rich_help_panel="Verification",
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Check a certificate chain and its key, or the server at HOST:PORT.

    The exit code is 1 if the check finds an error.
    """
    from ztransport.cli import tls_check

    if password is not None and not password.startswith(("env:", "file:")):
        raise ConfigurationError("--password must be env:NAME or file:PATH: others see arguments")
    chosen = tls_check.Choices(
        profile=profile,  # type: ignore[arg-type]
        trust=tuple(trust or ()),
        password=password,
        verify_hostname=verify_hostname,
        crl_paths=tuple(crl or ()),
        allowed_identities=tuple(allowed_identity or ()),
    )
    findings = tls_check.check(targets, chosen)
    if as_json:
        typer.echo(json.dumps([finding.as_dict() for finding in findings], indent=2))
    else:
        for finding in findings:
            remedy = f"; {finding.remedy}" if finding.remedy else ""
            text = f"{finding.severity:<8}{finding.subject}: {finding.problem}{remedy}"
            typer.echo(printable(text))
    raise typer.Exit(PROBLEMS if tls_check.has_errors(findings) else 0)
