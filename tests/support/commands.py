"""The `ztransport` command, run in this process."""

from __future__ import annotations

import json
from pathlib import Path

from typer.testing import CliRunner, Result

from ztransport import cli


def run(*arguments: str | Path) -> Result:
    return CliRunner().invoke(cli.app, [str(argument) for argument in arguments])


def problems(result: Result) -> dict[str, set[str]]:
    """Parse a command's JSON diagnostics, and return its problems grouped by severity."""
    found: dict[str, set[str]] = {}
    for one in json.loads(result.stdout):
        assert set(one) == {"severity", "subject", "problem", "remedy"}
        assert one["severity"] == "info" or one["remedy"], one
        found.setdefault(one["severity"], set()).add(one["problem"])
    return found
