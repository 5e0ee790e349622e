"""Lists the test functions that each of several pytest commands selects, in one process.

Usage: python -m tests.support.selections OUTPUT ARGUMENTS...

Each of ARGUMENTS is a command line of pytest. OUTPUT gets a list of functions for each, as JSON.
"""

import json
import shlex
import sys
from pathlib import Path

import pytest

# Without running, every snapshot counts as unused.
ONLY_COLLECT = ("--collect-only", "-qqq", "-n0", "--snapshot-warn-unused")


class Selection:
    def pytest_collection_finish(self, session):
        self.functions = sorted({item.nodeid.partition("[")[0] for item in session.items})


def main(output, *command_lines):
    found = []
    for line in command_lines:
        selection = Selection()
        status = pytest.main([*shlex.split(line), *ONLY_COLLECT], [selection])
        assert status == pytest.ExitCode.OK, line
        found.append(selection.functions)
    Path(output).write_text(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
