"""Runs a typer application, and turns errors into one line on standard error and an exit code."""

from __future__ import annotations

import io
import os
import sys
from typing import TYPE_CHECKING, Any, Final, NoReturn

import typer

import ztransport as zt
from ztransport._base.checks import MissingExtra
from ztransport._errors import redacted
from ztransport.cli._terminal import printable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

FAILED: Final = 1
MISTAKE: Final = 2
INTERRUPTED: Final = 130


def new_app() -> typer.Typer:
    """Return a typer application with plain-text help, which never truncates long options."""
    return typer.Typer(
        add_completion=False,
        no_args_is_help=True,
        pretty_exceptions_enable=False,
        rich_markup_mode=None,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 200},
    )


def run(app: Callable[..., Any], program: str, arguments: Sequence[str] | None) -> None:
    """Run an application. Return if the command succeeds, and exit the process otherwise."""
    _open_standard_streams()
    try:
        code = app(arguments, prog_name=program, standalone_mode=False)
    except MissingExtra as error:
        fail(f"{program}: {error}", MISTAKE)
    except ModuleNotFoundError as error:
        name = str(error.name).partition(".")[0]
        fail(f"{program}: no module {name}: pip install {name}", MISTAKE)
    except (zt.Error, OSError, UnicodeError) as error:
        fail(f"{program}: {error}", MISTAKE)
    except (typer.Abort, KeyboardInterrupt):
        code = INTERRUPTED
    except BaseExceptionGroup as group:  # Trio's nurseries wrap a Ctrl-C
        if group.split(KeyboardInterrupt)[1] is not None:
            raise
        code = INTERRUPTED
    except typer.TyperException as error:
        _exit_with_usage_error(program, error)
    if code == INTERRUPTED:
        fail(f"{program}: interrupted", code)
    if code:
        sys.exit(code)


def _open_standard_streams() -> None:
    """Open closed standard streams on ``/dev/null``, so that no socket gets their descriptors."""
    for name in ("stdin", "stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, open(os.devnull, "r+", encoding="utf-8"))  # noqa: PTH123, SIM115


class _Pipe(io.FileIO):
    """A standard stream that drops what is written after its reader has closed the pipe."""

    def write(self, data: Any, /) -> int:
        try:
            return super().write(data)
        except BrokenPipeError:
            return len(data)


def ignore_closed_pipes() -> None:
    """Let the command run to its own exit code if a reader, such as ``head``, exits early.

    Typer would exit with 1 instead, which a script would read as the command's answer.
    """
    for name in ("stdout", "stderr"):
        if (stream := getattr(sys, name)) is not None:
            pipe = io.BufferedWriter(_Pipe(stream.fileno(), "w", closefd=False))
            text = io.TextIOWrapper(pipe, stream.encoding, stream.errors, line_buffering=True)
            setattr(sys, name, text)


def fail(line: str, code: int) -> NoReturn:
    """Print an error and exit. It may quote input, so keys and control characters are removed."""
    typer.echo(printable(redacted(line)), err=True)
    sys.exit(code)


def _exit_with_usage_error(program: str, error: typer.TyperException) -> NoReturn:
    """Report a usage error in one line, or show the help if no arguments were given."""
    message = error.format_message()
    if not message or message.startswith("Usage: "):
        typer.echo(message)
        sys.exit(MISTAKE)
    path = getattr(getattr(error, "ctx", None), "command_path", program)
    fail(f"{program}: {' '.join(message.split()).rstrip('.')}: see {path} --help", MISTAKE)
