"""The commands `ztransport users`. Each imports the edge itself, to keep other commands fast."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Annotated

import typer

from ztransport._errors import ConfigurationError

PASSWORD_LENGTH_MAX = 4_096

users = typer.Typer(
    no_args_is_help=True, help="Manage an edge's users and clients, and their passwords."
)

Name = Annotated[str, typer.Argument(help="A login name, or a client id of the token endpoint.")]
File = Annotated[Path, typer.Argument(help="The password file, which `users set` creates.")]


@users.command("set")
def set_password(file: File, name: Name) -> None:
    """Add the user NAME, or replace that user's passwords.

    Tokens that the user obtained with another password stop working. The command prompts for the
    password. Without a terminal, it reads the password from the first line of standard input.
    """
    from ztransport.edge import _users

    _users.check_name(name)
    _users.set_password(file, name, _ask_password(name))


@users.command("add-secret")
def add_secret(file: File, name: Name) -> None:
    """Give NAME a second password or client secret.

    Both passwords work until you run `retire-secret`. The command prompts for the password. Without
    a terminal, it reads the password from the first line of standard input.
    """
    from ztransport.edge import _users

    _users.add_secret(file, name, _ask_password(name))


@users.command("retire-secret")
def retire_secret(file: File, name: Name) -> None:
    """Remove the older of NAME's two passwords or client secrets.

    Tokens that were obtained with the removed secret stop working.
    """
    from ztransport.edge import _users

    _users.retire_secret(file, name)


@users.command("remove")
def remove(file: File, name: Name) -> None:
    """Remove the user NAME.

    Within two seconds, a running edge refuses that user's calls and ends the user's streams.
    """
    from ztransport.edge import _users

    _users.remove(file, name)


@users.command("list")
def show(file: File) -> None:
    """Print the names of all users and clients in FILE."""
    from ztransport.edge import _users

    _users.hasher()
    for name in _users.read(file):
        typer.echo(name)


def _ask_password(name: str) -> str:
    if sys.stdin.isatty():
        asked: str = typer.prompt(f"Password of {name}", hide_input=True, confirmation_prompt=True)
        return asked
    try:
        line = sys.stdin.buffer.readline(8 * PASSWORD_LENGTH_MAX).decode("utf-8-sig")
    except UnicodeError:
        raise ConfigurationError("the password on standard input is not UTF-8") from None
    if not (line := line.removesuffix("\n").removesuffix("\r")):
        raise ConfigurationError("standard input has no password in its first line")
    if len(line) > PASSWORD_LENGTH_MAX:
        raise ConfigurationError(f"a password must have at most {PASSWORD_LENGTH_MAX} characters")
    return line
