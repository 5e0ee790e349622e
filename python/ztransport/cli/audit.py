"""The commands `ztransport audit key` and `ztransport audit verify`."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from ztransport._base.words import counted
from ztransport._errors import ConfigurationError
from ztransport._formats.files import check_path
from ztransport.cli._terminal import printable

if TYPE_CHECKING:
    from ztransport.edge.audit._signed_log import Summary

# The commands import cryptography themselves, so that all other commands run without it.

__all__ = ["audit"]

audit = typer.Typer(no_args_is_help=True, help="Create signing keys and verify audit logs.")


@audit.command("key")
def audit_key(
    file: Annotated[Path, typer.Argument(help="File of the private key.")],
    name: Annotated[
        str | None,
        typer.Option(
            help="Name of the edge that will sign with this key; by default the host name."
        ),
    ] = None,
) -> None:
    """Create a signing key for an audit log, and print its verifier key.

    The verifier key is public, and lets anybody check the log. If FILE already exists, the command
    only prints the verifier key.
    """
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

    from ztransport.edge.audit._signed_log import SigningKey

    check_path("FILE", file)
    if file.exists():
        key = SigningKey.load(file)
        if name not in (None, key.name):
            raise ConfigurationError(f"{file} is the key of {key.name}: choose another file")
    else:
        name = socket.gethostname() if name is None else name
        key = SigningKey(name, Ed25519PrivateKey.generate())
        key.write(file)
    typer.echo(key.verifier)


@audit.command("verify")
def audit_verify(
    log: Annotated[Path, typer.Argument(help="The folder of the log, or one file of it.")],
    key: Annotated[
        str,
        typer.Option(
            metavar="KEY",
            help="The verifier key that `ztransport audit key` printed, or a key file.",
        ),
    ],
    checkpoint: Annotated[
        Path | None,
        typer.Option(
            help="A copy of one of the log's .checkpoint files that you kept elsewhere. The log "
            "must still match this copy."
        ),
    ] = None,
    first_file: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Number of the oldest log file that must still exist. With --checkpoint, the "
            "default is 1.",
        ),
    ] = None,
    worker: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Number of the worker process that must have signed the log. For a folder named "
            "worker-N, the default is N.",
        ),
    ] = None,
) -> None:
    """Verify that an audit log has not been modified.

    The exit code is 2 if the log was modified. The command also verifies the logs in subfolders of
    LOG, such as those that an edge with --workers writes.
    """
    from ztransport.edge.audit._signed_log import VerifierKey, logs_in, verify

    verifier = VerifierKey.load(key) if os.path.lexists(key) else VerifierKey(key)
    folders = logs_in(log) or [log]
    if (checkpoint or worker) and log not in folders:
        raise ConfigurationError(f"{log} has the logs of several workers: name the folder of one")
    for folder in folders:
        if folder == log:
            name, found = (
                "",
                verify(log, verifier, checkpoint, first_file=first_file, worker=worker),
            )
        else:
            name = f"{printable(str(folder.relative_to(log)))}: "
            found = verify(folder, verifier, first_file=first_file)
        found.others = [name for name in found.others if folder / name not in folders]
        typer.echo(name + _describe(found))


def _describe(found: Summary) -> str:
    text = f"unchanged: {counted(found.signed, 'line')}"
    if found.signed:
        text += f", from {found.first} to {found.last}"
    if found.worker:
        text += f"; signed by worker {found.worker}"
    if found.first_file > 1:
        text += f"; files before number {found.first_file} were not checked"
    if not found.is_closed:
        text += "; the log is not marked as closed"
    if found.torn_bytes:
        text += f"; an incomplete last line, not signed: {counted(found.torn_bytes, 'byte')}"
    if found.others:
        text += f"; not part of the log: {printable(', '.join(found.others))}"
    if found.unsigned:
        text += f"; after the last checkpoint, not signed yet: {counted(found.unsigned, 'line')}"
    if found.lost:
        text += f"; without a line, because it could not be written: {counted(found.lost, 'call')}"
    if found.omitted:
        text += f"; refused and only counted: {counted(found.omitted, 'call')}"
    return text
