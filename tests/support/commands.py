"""The `ztransport` command, run in this process.

Only tests of its start-up, its signals or its exit need a process of its own: `EXECUTABLE`.
"""

from __future__ import annotations

import json
import signal
import sys
from pathlib import Path
from subprocess import CompletedProcess
from unittest.mock import patch

from typer.testing import CliRunner

from ztransport import cli

EXECUTABLE = Path(sys.executable).with_name("ztransport")


def ztransport(*arguments: object, stdin: str | bytes | None = None) -> CompletedProcess[str]:
    """Run the command with its own handling of errors, and return what `subprocess.run` would."""
    words = ["ztransport", *map(str, arguments)]
    on_sigterm = signal.getsignal(signal.SIGTERM)
    code = 0
    with CliRunner().isolation(stdin) as streams, patch.object(sys, "argv", words):
        try:
            cli.run(cli.app, "ztransport", None)
        except SystemExit as ended:
            code = ended.code
        finally:
            if signal.getsignal(signal.SIGTERM) != on_sigterm:
                signal.signal(signal.SIGTERM, on_sigterm)
        sys.stdout.flush()
        sys.stderr.flush()
        return CompletedProcess(words, code, *(one.getvalue().decode() for one in streams[:2]))


def problems(done: CompletedProcess[str]) -> dict[str, set[str]]:
    """Parse a command's JSON diagnostics, and return its problems grouped by severity."""
    found: dict[str, set[str]] = {}
    for one in json.loads(done.stdout):
        assert set(one) == {"severity", "subject", "problem", "remedy"}
        assert one["severity"] == "info" or one["remedy"], one
        found.setdefault(one["severity"], set()).add(one["problem"])
    return found
