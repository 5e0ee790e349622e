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
def create(file: Annotated[Path, typer.Argument(help="The edge's --token-keys.")]) -> None:
    """Create signing keys for edges that share them or cannot write files; print the key id.

    If FILE exists, this only prints the id of the current signing key.
    """
    from ztransport.edge.token_endpoint import keys  # here, to keep other commands fast

    check_path("FILE", file)
    keys.create(file)
    typer.echo(keys.signing(keys.read(file), time.time()).kid)


@tokens.command("rotate")
def rotate(
    file: Annotated[Path, typer.Argument(help="The edge's --token-keys.")],
    *,
    after: Annotated[
        str,
        typer.Option(metavar="SECONDS", help="Time for the file to reach all edges; 2s, 5m."),
    ] = "2s",
    revoke: Annotated[
        bool, typer.Option("--revoke", help="Drop the old keys now, which revokes their tokens.")
    ] = False,
) -> None:
    """Add a signing key and print its id. Tokens of the old key stay valid until they expire."""
    from ztransport.edge.token_endpoint import keys  # here, to keep other commands fast

    try:
        delay = SECONDS.parse(after)
    except ValueError as error:
        raise ConfigurationError(f"--after {error}") from None
    if delay > DAY_MS / 1000:
        raise ConfigurationError("--after must be at most one day")
    typer.echo(keys.rotate(file, delay, revoke=revoke))
