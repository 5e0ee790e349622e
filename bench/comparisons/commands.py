"""Turns a record's stored command into the `make` command that repeats its measurement."""

from __future__ import annotations

import re
import shlex

_TARGETS = {
    "compare": re.compile(r"(?:python -m [\w.]*comparisons\.|ztransport bench )(\w+)(.*)"),
    "stress": re.compile(r"python -m tests\.stress (\w+)(.*)"),
}
_RECORD_OPTION = re.compile(r" --record[ =]\S+")


def for_make(stored: str) -> str:
    """Return the command for a checkout, without the path to which the record was written.

    A stored module may have moved since, and only `make` builds the tools that it needs.
    """
    for target, pattern in _TARGETS.items():
        if found := pattern.fullmatch(stored):
            command = f"make {target} NAME={found[1]}"
            arguments = _RECORD_OPTION.sub("", found[2]).strip()
            return f"{command} ARGS={shlex.quote(arguments)}" if arguments else command
    return stored
