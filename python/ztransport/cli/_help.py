"""Plain-text help that groups options under headings and keeps rare ones for ``--help-all``."""

from __future__ import annotations

import copy
from typing import Any, Final

from typer.core import TyperCommand

_HELP_ALL: Final = "--help-all"
_NAMED_OPTIONS_MAX: Final = 24
"""``--help`` names up to this many of the options that it omits; beyond that, their headings."""

_Row = tuple[str, str]


class GroupedCommand(TyperCommand):
    """A command with short and full help, declared with typer's own option arguments.

    ``rich_help_panel`` is an option's heading, and ``hidden=True`` leaves its description to
    ``--help-all``. Headings appear in the order of their first options.
    """

    def get_help_option_names(self, ctx: Any) -> list[str]:
        """Add ``--help-all`` last, because typer names the parameter after the first long flag."""
        return [*sorted(super().get_help_option_names(ctx)), _HELP_ALL]

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Note whether the full help is wanted: typer does not report which flag was used."""
        ctx.meta[_HELP_ALL] = _HELP_ALL in args
        return super().parse_args(ctx, args)

    def format_options(self, ctx: Any, formatter: Any) -> None:
        """Write one section per heading, and then a summary of the omitted options."""
        shown: dict[str, list[_Row]] = {}
        omitted: dict[str, list[str]] = {}
        parameter: Any
        for parameter in self.params:
            visible = copy.copy(parameter)
            visible.hidden = False
            row = visible.get_help_record(ctx)
            heading = parameter.rich_help_panel or f"{parameter.param_type_name.capitalize()}s"
            if parameter.hidden and not ctx.meta.get(_HELP_ALL):
                omitted.setdefault(heading, []).append(row[0])
            else:
                shown.setdefault(heading, []).append(row)
        flags = ", ".join(sorted(ctx.help_option_names, key=len))
        shown["Help"] = [(flags, "Show the common options." if omitted else "Show this help.")]
        if any(getattr(one, "hidden", False) for one in self.params):
            shown["Help"].append((_HELP_ALL, "Show all options."))
        for heading, rows in shown.items():
            with formatter.section(heading):
                formatter.write_dl(rows)
        if omitted:
            _write_omitted(formatter, omitted)


def _write_omitted(formatter: Any, omitted: dict[str, list[str]]) -> None:
    usages = [usage for group in omitted.values() for usage in group]
    with formatter.section(f"More options (see {_HELP_ALL})"):
        if len(usages) > _NAMED_OPTIONS_MAX:
            counts = (f"{heading} ({len(group)})" for heading, group in omitted.items())
            formatter.write_text(", ".join(counts))
            return
        # The formatter would break lines at hyphens, and between a flag and its value.
        lines = [usages[0]]
        for usage in usages[1:]:
            if len(joined := f"{lines[-1]}, {usage}") <= formatter.width - formatter.current_indent:
                lines[-1] = joined
            else:
                lines.append(usage)
        for line in lines:
            formatter.write(f"{'':{formatter.current_indent}}{line}\n")
