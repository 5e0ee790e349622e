"""Reads the end of a process's standard error, and makes it safe to print."""

from __future__ import annotations

import re
from pathlib import Path

TAIL_BYTES = 65_536
LINES_MAX = 12
LINE_CHARACTERS_MAX = 400
COLOUR = re.compile(r"\x1b\[[\d;]*m")
LEAK_WARNING = re.compile(r"(?m)^.*resource_tracker: There appear to be .*\n( +warnings\.warn.*)?")
"""What multiprocessing prints only because the benchmark ends a server by a signal."""


def tail(file: Path) -> str:
    """Return the end of a log of any size."""
    with file.open("rb") as log:
        log.seek(max(0, file.stat().st_size - TAIL_BYTES))
        return LEAK_WARNING.sub("", log.read(TAIL_BYTES).decode(errors="replace")).rstrip()


def last_lines(text: str) -> list[str]:
    """Return the last lines without repetitions or control characters."""
    # `make bench` imports this module to find the proxies while the library still compiles.
    from ztransport.cli._terminal import printable

    lines = [line.expandtabs() for line in COLOUR.sub("", text).splitlines() if line.strip()]
    distinct = reversed(dict.fromkeys(reversed(lines[-LINES_MAX:])))
    return [printable(_shortened(line)) for line in distinct]


def format_logs(new: str, earlier: str) -> str:
    """Format the logs of the user's server and of its `--before`; empty if both were silent."""
    sides = {"Your server's standard error ends with:": last_lines(new)}
    if last_lines(earlier) != last_lines(new):
        sides["With the code of --before, standard error ends with:"] = last_lines(earlier)
    return "\n".join("\n  ".join([title, *lines]) for title, lines in sides.items() if lines)


def _shortened(line: str) -> str:
    half = LINE_CHARACTERS_MAX // 2
    return f"{line[:half]} ... {line[-half:]}" if len(line) > LINE_CHARACTERS_MAX else line


class ServerLog:
    """Keeps the end of one log, of the many processes that run the same code of the user.

    That is the log of one that crashed, or else the longest: the others may hold only a banner.
    """

    def __init__(self) -> None:
        self.text = ""
        self.is_final = False
        self._rank = (False, 0)

    def collect(self, file: Path, *, has_crashed: bool = False) -> None:
        """Consider the log of a process that has ended, and delete the file."""
        rank = (has_crashed, file.stat().st_size)
        if not self.is_final and rank >= self._rank and (text := tail(file)):
            self.text = text
            self._rank = rank
        file.unlink()
