"""Builds and runs a command from a table of `Setting` objects."""

from __future__ import annotations

import inspect
import logging
import resource
import signal
import sys
import threading
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

import trio

from ztransport._errors import ConfigurationError
from ztransport._tls.admission import is_command
from ztransport.cli import _run, _zeebe
from ztransport.cli._help import GroupedCommand
from ztransport.cli._settings import Settings
from ztransport.cli._values import FLAG
from ztransport.cli._workers import WORKERS, fork_workers

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence

    from ztransport._zeebe.settings import Role
    from ztransport.cli._settings import Setting

HELP: Final = """

Each option is also an environment variable and a key in the --config file: for example, --node-id
is ZTRANSPORT_NODE_ID and node_id. Options override variables, which override files. Times and sizes
accept units: 250ms, 64MiB."""


class _TextCommand(GroupedCommand):
    """A typer command that leaves option values as text, for `Setting` to convert.

    typer's own conversion imports pydantic, which is slow.
    """

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        values, rest, _ = self.make_parser(ctx).parse_args(list(args))
        if rest or values.get("help") or any(param.required for param in self.params):
            return super().parse_args(ctx, args)
        ctx.params = values
        return []


def run_with_settings(
    name: str,
    body: Callable[..., Awaitable[None]],
    table: Sequence[Setting],
    arguments: Sequence[str] | None,
    zeebe_role: Role | None = None,
    *,
    common: Collection[str],
    removed: Mapping[str, str] | None = None,
) -> None:
    """Run ``body(settings, ...)`` as a command, with one option for each entry of ``table``.

    The other parameters of ``body`` are the positional arguments, and its docstring is the help.
    ``--help`` describes the settings named in ``common``, and ``--help-all`` all of them.
    ``removed`` is as in `Settings`.
    """
    _, *positional = inspect.signature(body, eval_str=True).parameters.values()

    def command(**options: Any) -> None:
        settings = Settings(table, options, in_order(table, given), removed)
        if "log_level" in settings.given:
            for logger in ("ztransport", "ztransport.edge"):
                logging.getLogger(logger).setLevel(settings["log_level"].upper())
        if zeebe_role is not None:
            _zeebe.add_zeebe(settings, zeebe_role)
        elif settings.zeebe_files:
            raise ConfigurationError(
                "--config must be TOML here: only broker and gateway read YAML"
            )
        settings.check_required()
        with ExitStack() as stack:
            stack.callback(is_command.reset, is_command.set(True))
            if "listen" in settings.table:
                _raise_open_files_limit()
                # SIGHUP means reload. Ignore it while the server starts or drains, when no handler
                # is installed and it would end the process.
                if threading.current_thread() is threading.main_thread():
                    before = signal.signal(signal.SIGHUP, signal.SIG_IGN)
                    stack.callback(signal.signal, signal.SIGHUP, before)
            if WORKERS in table:
                fork_workers(settings)
            trio.run(body, settings, *(options[param.name] for param in positional))

    parameters = [
        *positional,
        *(setting.parameter(is_common=setting.name in common) for setting in table),
    ]
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    command.__annotations__ = {param.name: param.annotation for param in parameters}
    app = _run.new_app()
    text = (inspect.getdoc(body) or "") + HELP + (_zeebe.HELP if zeebe_role else "")
    app.command(cls=_TextCommand, help=text, context_settings=app.info.context_settings)(command)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    given = list(sys.argv[1:] if arguments is None else arguments)
    _run.run(app, f"ztransport {name}", given)


def in_order(table: Sequence[Setting], arguments: Sequence[str]) -> list[tuple[str, str | bool]]:
    """Return each option's name and value in command-line order, including repeated options.

    typer reports neither the order nor the repeats.
    """
    by_flag = {setting.flag: setting for setting in table}
    negated = {f"--no-{setting.flag[2:]}": setting for setting in table if setting.kind is FLAG}
    found: list[tuple[str, str | bool]] = []
    rest = iter(arguments)
    for argument in rest:
        option, equals, value = argument.partition("=")
        if argument == "--":
            break
        if (setting := by_flag.get(option) or negated.get(option)) is None:
            continue
        if setting.kind is FLAG:
            found.append((setting.name, option in by_flag))
        else:
            found.append((setting.name, value if equals else next(rest, "")))
    return found


def _raise_open_files_limit() -> None:
    """Raise the soft limit on open files (often 1,024) to the hard one, for more connections."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # A sandbox may forbid raising the limit. A listener that then runs out of descriptors logs the
    # remedy.
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
