"""Runs a command: what is wrong becomes one line on standard error and an exit code."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Final, NoReturn

import typer

import ztransport as zt
from ztransport._errors import redacted
from ztransport.cli._terminal import printable

if TYPE_CHECKING:
    from collections.abc import Sequence

FAILED: Final = 1
MISTAKE: Final = 2
INTERRUPTED: Final = 130


def new_app() -> typer.Typer:
    """Return an application whose help is plain text, in which long options are never cut."""
    return typer.Typer(
        add_completion=False,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
    )


def run(app: typer.Typer, program: str, arguments: Sequence[str] | None) -> None:
    """Return if the command succeeds, and exit otherwise."""
    try:
        code = app(arguments, prog_name=program, standalone_mode=False)
    except ModuleNotFoundError as error:
        name = str(error.name).partition(".")[0]
        leave(f"{program}: no module {name}: pip install {name}", MISTAKE)
    except (zt.Error, OSError, UnicodeError) as error:
        leave(f"{program}: {error}", MISTAKE)
    except typer.Abort:
        code = INTERRUPTED
    except typer.TyperException as error:
        _misused(program, error)
    if code == INTERRUPTED:
        leave(f"{program}: interrupted", code)
    if code:
        sys.exit(code)


def leave(line: str, code: int) -> NoReturn:
    """Exit with a message, which may quote a peer or a misplaced key."""
    typer.echo(printable(redacted(line)), err=True)
    sys.exit(code)


def _misused(program: str, error: typer.TyperException) -> NoReturn:
    """Say what is wrong with the arguments, or show the help if there were none."""
    said = error.format_message()
    if not said or said.startswith("Usage: "):
        typer.echo(said)
        sys.exit(MISTAKE)
    path = getattr(getattr(error, "ctx", None), "command_path", program)
    leave(f"{program}: {' '.join(said.split()).rstrip('.')}: see {path} --help", MISTAKE)
