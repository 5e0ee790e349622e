"""Plain-text help that groups options under headings and keeps rare ones for ``--help-all``."""

from __future__ import annotations

import copy
import re
import textwrap
from typing import Any, Final

from typer.core import TyperCommand

_HELP_ALL: Final = "--help-all"
_LINES_MAX: Final = 48
"""The length of two screens. ``--help`` lists the names of the rare options only if it then stays
within this.
"""

_RAW_TYPE: Final = re.compile(r"<.*>")
"""What typer shows for the value of an option without a ``metavar``, such as ``<list[Path]>``."""

_Row = tuple[str, str]


class GroupedCommand(TyperCommand):
    """A command with short and full help, declared with typer's own option arguments.

    ``rich_help_panel`` is an option's heading, and ``hidden=True`` leaves its description to
    ``--help-all``. Headings appear in the order of their first options. A ``metavar`` is needed
    only if ``PATH``, ``NUMBER`` or ``NAME`` does not describe an option's value.
    """

    def get_help_option_names(self, ctx: Any) -> list[str]:
        """Add ``--help-all`` as the last help flag: typer names the option after the first."""
        return [*sorted(super().get_help_option_names(ctx)), _HELP_ALL]

    def get_short_help_str(self, limit: int = 0) -> str:  # noqa: ARG002
        """Return the whole first sentence, which a list of commands wraps. typer would cut it."""
        return super().get_short_help_str(len(self.help or ""))

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Note whether the full help is wanted: typer does not report which flag was used."""
        ctx.meta[_HELP_ALL] = _HELP_ALL in args
        return super().parse_args(ctx, args)

    def collect_usage_pieces(self, ctx: Any) -> list[str]:  # noqa: ARG002
        """Write the arguments as their rows do. typer would show ``{file}``, like a choice."""
        pieces = ["[OPTIONS]"]
        for parameter in self.params:
            if parameter.param_type_name == "argument":
                name = _argument_name(parameter)
                piece = name if parameter.required else f"[{name}]"
                pieces.append(piece if parameter.nargs == 1 else f"{piece}...")
        return pieces

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write one section per heading, and then a summary of the omitted options."""
        shown: dict[str, list[_Row]] = {}
        omitted: dict[str, list[Any]] = {}
        parameter: Any
        for parameter in self.params:
            heading = parameter.rich_help_panel or f"{parameter.param_type_name.capitalize()}s"
            if parameter.hidden and not ctx.meta.get(_HELP_ALL):
                omitted.setdefault(heading, []).append(parameter)
            else:
                shown.setdefault(heading, []).append(_row(parameter, ctx))
        flags = ", ".join(sorted(ctx.help_option_names, key=len))
        shown["Help"] = [(flags, "Show the common options." if omitted else "Show this help.")]
        if any(getattr(option, "hidden", False) for option in self.params):
            shown["Help"].append((_HELP_ALL, "Show all options."))
        for heading, rows in shown.items():
            with formatter.section(heading):
                formatter.write_dl(rows)
        if omitted:
            _write_omitted(formatter, omitted)


def _row(parameter: Any, ctx: Any) -> _Row:
    """Return a parameter's name and description, with a placeholder instead of a Python type."""
    visible = copy.copy(parameter)
    visible.hidden = False
    name, description = visible.get_help_record(ctx)
    if parameter.param_type_name == "argument":
        return _argument_name(parameter), description
    return _RAW_TYPE.sub(_placeholder, name), description


def _argument_name(argument: Any) -> str:
    return str(argument.metavar or argument.name.upper())


def _placeholder(raw_type: re.Match[str]) -> str:
    words = re.findall(r"\w+", raw_type[0].lower())
    if "path" in words:
        return "PATH"
    return "NUMBER" if "int" in words or "float" in words else "NAME"


def _write_omitted(formatter: Any, omitted: dict[str, list[Any]]) -> None:
    """Name the omitted options if the help then fits, and otherwise count them by heading."""
    options = [option for group in omitted.values() for option in group]
    flags = " ".join(flag for option in options for flag in option.opts + option.secondary_opts)
    with formatter.section(f"More options (see {_HELP_ALL})"):
        indent = " " * formatter.current_indent
        # typer's own wrapping would split the flags at their hyphens.
        lines = textwrap.wrap(flags, formatter.width - len(indent), break_on_hyphens=False)
        if formatter.getvalue().count("\n") + len(lines) <= _LINES_MAX:
            formatter.write("".join(f"{indent}{line}\n" for line in lines))
        else:
            counts = (f"{heading} ({len(group)})" for heading, group in omitted.items())
            formatter.write_text(", ".join(counts))
