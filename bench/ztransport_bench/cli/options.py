"""Builds the commands' options. Those of `bench run` come from the fields of `Settings`."""

from __future__ import annotations

import dataclasses
import inspect
import typing
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from ztransport_bench.plan.option_help import FILES, LOAD, Option
from ztransport_bench.plan.settings import Settings

_HELP: dict[str, Option] = {
    name: hint.__metadata__[0]
    for name, hint in typing.get_type_hints(Settings, include_extras=True).items()
    if hasattr(hint, "__metadata__")
}


def option(metavar: str, text: str, heading: str | None = None, *, hidden: bool = False) -> Any:
    """Declare an option that takes a value. Its text states the default."""
    return typer.Option(
        metavar=metavar, help=text, show_default=False, rich_help_panel=heading, hidden=hidden
    )


def _option_of(setting: str) -> Any:
    shown = _HELP[setting]
    if shown.metavar is not None:
        return option(shown.metavar, shown.text, shown.heading, hidden=shown.is_rare)
    flags = f"--{setting}/--no-{setting}"
    return typer.Option(flags, help=shown.text, show_default=False, rich_help_panel=shown.heading)


P99 = Annotated[str | None, _option_of("p99")]
RejectedMax = Annotated[str | None, _option_of("rejected_max")]
Csv = Annotated[Path | None, _option_of("csv")]
Verbose = Annotated[
    bool, typer.Option("--verbose", "-v", help="Print every table.", rich_help_panel=FILES)
]
Check = Annotated[
    bool,
    typer.Option(
        "--check",
        help="Exit with 1 if the run fails, or 3 if inconclusive.",
        rich_help_panel=LOAD,
    ),
]
_Config = Annotated[Path | None, option("FILE", "TOML file with these options.", FILES)]


def with_run_options(command: Callable[..., None]) -> Callable[..., None]:
    """Give a command an option for each setting, and `--check`, `--config` and `--verbose`."""
    parameters = []
    for setting in dataclasses.fields(Settings):
        if setting.name == "in_flight":
            parameters.append(_parameter("check", Check, default=False))
        if setting.name == "directory":
            parameters.append(_parameter("config", _Config))
        if setting.name in _HELP:
            annotation = Annotated[_type_of(setting.default), _option_of(setting.name)]  # type: ignore[valid-type]
            parameters.append(_parameter(setting.name, annotation))
    parameters.append(_parameter("verbose", Verbose, default=False))
    command.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
    return command


def _type_of(default: object) -> Any:
    """Return the type in which the command line passes a setting with this default."""
    if default == ():
        return list[str] | None
    if isinstance(default, bool):
        return bool | None
    return str | None


def _parameter(name: str, annotation: Any, *, default: bool | None = None) -> inspect.Parameter:
    kind = inspect.Parameter.KEYWORD_ONLY
    return inspect.Parameter(name, kind, default=default, annotation=annotation)
