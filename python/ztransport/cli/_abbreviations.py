"""Abbreviated options of the server commands.

An abbreviation is resolved among a fixed list of options, so newer options cannot make it ambiguous
or change its meaning.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from ztransport.cli._values import FLAG

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ztransport.cli._settings import Setting

_SHARED: Final = (
    "help listen cluster node-id certificate-chain private-key trust client-auth accept dial"
    " cipher-suite group plaintext drain-timeout end-with-stdin partitions"
)
_OPTIONS: Final = {
    "broker": f"{_SHARED} topics-max queue-messages-max queue-bytes-max credit-timeout",
    "gateway": f"{_SHARED} broker waiting-max relays-max",
    "edge": (
        f"{_SHARED} broker access only-log-refusals issuer audience issuer-trust certificates users"
        " directory user-dn proxy proxy-identity proxy-certificate audit audit-key audit-failure"
    ),
}

_logger = logging.getLogger("ztransport")


def written_out(command: str, table: Sequence[Setting], arguments: Sequence[str]) -> list[str]:
    """Return the arguments with abbreviated options in full, and warn about each."""
    candidates = [f"--{name}" for name in _OPTIONS.get(command, "").split()]
    takes_value = {setting.flag: setting.kind is not FLAG for setting in table}
    takes_value |= {"--help": False, "--help-all": False}
    result: list[str] = []
    is_value = False
    for argument in arguments:
        option, equals, value = argument.partition("=")
        if not is_value and option not in takes_value and option.startswith("--"):
            option = _completed(option, candidates)
        is_value = not is_value and not equals and takes_value.get(option, False)
        result.append(option + equals + value)
    return result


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


def _completed(prefix: str, options: Sequence[str]) -> str:
    matches = [option for option in options if option.startswith(prefix)]
    if len(matches) != 1:
        return prefix
    _logger.warning("%s is read as %s: write options in full", prefix, matches[0])
    return matches[0]
