"""The commands `ztransport tokens create` and `ztransport tokens rotate`."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Annotated

import typer

from ztransport._errors import ConfigurationError
from ztransport._formats.files import check_path
from ztransport.cli._values import SECONDS
from ztransport.config import DAY_MS

tokens = typer.Typer(
    no_args_is_help=True, help="Manage the signing keys of an edge's token endpoint."
)


@tokens.command("create")
def create(
    file: Annotated[Path, typer.Argument(help="The file that the edge gets as --token-keys.")],
) -> None:
    """Create a file of signing keys, and print the key's id.

    An edge creates this file itself. Use this command if several edges share the keys, or if an
    edge cannot write files. If FILE already exists, the command only prints the id of the current
    signing key.
    """
    from ztransport.edge.token_endpoint import keys  # here, to keep other commands fast

    check_path("FILE", file)
    keys.create(file)
    typer.echo(keys.signing(keys.read(file), time.time()).kid)


@tokens.command("rotate")
def rotate(
    file: Annotated[Path, typer.Argument(help="The file that the edge gets as --token-keys.")],
    *,
    after: Annotated[
        str,
        typer.Option(
            metavar="SECONDS",
            help="How long to wait before the new key starts to sign, such as 5m. Copy the file "
            "to all edges in that time.",
        ),
    ] = "2s",
    revoke: Annotated[
        bool,
        typer.Option(
            "--revoke",
            help="Remove the old keys at once, which revokes the tokens that they have signed.",
        ),
    ] = False,
) -> None:
    """Add a signing key and print its id.

    Tokens that the old key has signed stay valid until they expire.
    """
    from ztransport.edge.token_endpoint import keys  # here, to keep other commands fast

    try:
        delay = SECONDS.parse(after)
    except ValueError as error:
        raise ConfigurationError(f"--after {error}") from None
    if delay > DAY_MS / 1000:
        raise ConfigurationError("--after must be at most one day")
    typer.echo(keys.rotate(file, delay, revoke=revoke))
