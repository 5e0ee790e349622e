"""Finds the installed distributions of this process, and the one that a file belongs to."""

from __future__ import annotations

import csv
import re
from contextlib import suppress
from importlib import metadata
from pathlib import Path

BENCHMARK = "ztransport-bench"
"""It is left out, because an earlier checkout borrows it, whatever that has installed."""


class Distributions:
    """An index of what is installed. It goes by files, as distributions can share a package."""

    def __init__(self) -> None:
        self.versions: dict[str, str] = {}
        """By normalised name, since a project's releases may spell it differently."""
        self._names: dict[str, str] = {}
        for distribution in metadata.distributions():
            with suppress(OSError, ValueError, KeyError, TypeError, csv.Error):  # damaged metadata
                self._add(distribution)

    def _add(self, distribution: metadata.Distribution) -> None:
        if "Name" not in (fields := distribution.metadata):
            return
        name = re.sub(r"[-_.]+", "-", fields["Name"]).lower()
        # The first distribution of a name on the path hides the others.
        if name != BENCHMARK and name not in self.versions:
            self.versions[name] = fields["Version"]
            root = Path(str(distribution.locate_file(""))).resolve()
            self._names |= {f"{root}/{path}": name for path in _paths(distribution)}

    def name_of(self, file: Path) -> str:
        """Return the distribution of a resolved path; empty if it has none."""
        for path in (file, file.with_suffix(""), *file.parents):
            if name := self._names.get(str(path)):
                return name
        return ""


def _paths(distribution: metadata.Distribution) -> list[str]:
    """List a distribution's files, or its top-level modules if it has no list, as in Debian."""
    listing = distribution.read_text("RECORD") or distribution.read_text("top_level.txt") or ""
    return [row[0] for row in csv.reader(listing.splitlines()) if row]
