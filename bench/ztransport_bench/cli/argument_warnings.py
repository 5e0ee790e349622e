"""Warns of a command line that is valid, but may not mean what its author thinks."""

from __future__ import annotations

import copy
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import typer

from ztransport.cli._help import GroupedCommand
from ztransport.cli._terminal import printable
from ztransport_bench.plan.planning import NOT_WITH_SIZES

NUMBERS = ("BYTES", "COUNT", "RATE")
"""The metavars of the options in which a comma separates thousands."""
LIKE_A_LIST = re.compile(r"\d{1,3}(,[1-9]\d\d)+[^\d,]*")
"""Matches 128,256, but not 20,000 or 4,096: no item of a list begins with a zero."""


class Command(GroupedCommand):
    """A command that warns of repeated options. It accepts them: scripts override that way."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse as usual, and then again with every option repeatable, to see all values."""
        rest = super().parse_args(ctx, list(args))
        collecting = copy.copy(self)
        collecting.params = list(map(_repeatable, self.params))
        values_by_option = collecting.make_parser(ctx).parse_args(args)[0]
        for option in self.params:
            values = values_by_option.get(str(option.name))
            if option.metavar and isinstance(values, list):
                for warning in _warnings(option, values, values_by_option):
                    typer.echo(printable(f"ztransport: warning: {warning}"), err=True)
        return rest


def _repeatable(parameter: Any) -> Any:
    repeatable = copy.copy(parameter)
    repeatable.multiple = True
    return repeatable


def _warnings(option: Any, values: Sequence[str], others: Mapping[str, object]) -> Iterator[str]:
    """Yield a warning for the values that an option drops, and for each that looks like a list."""
    flag = option.opts[0]
    if option.multiple:
        used = values
        remedy = f"repeat {flag}"
    else:
        used = values[-1:]
        remedy = "run the command once for each"
    if flag == "--size" and not any(others.get(name) for name in NOT_WITH_SIZES if name != "size"):
        remedy = "give --sizes in its place"
    unused = ", ".join(value for value in dict.fromkeys(values) if value not in used)
    if unused:
        yield f"{flag} {unused} is left out, because only the last one counts, {used[0]}: {remedy}"
    if option.metavar in NUMBERS:
        for value in used:
            if LIKE_A_LIST.fullmatch(value):
                number = value.replace(",", "")
                yield f"{flag} {value} is read as one number, {number}: for several, {remedy}"
