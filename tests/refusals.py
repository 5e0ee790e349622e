"""Prints the table of refused connections for docs/reference/tls.md."""

import tempfile
from pathlib import Path

from tests.support.backends import BACKENDS
from tests.support.refusal_rows import rows
from tests.support.refusals import Certificates, table

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        print(table(BACKENDS[0], rows(Certificates(Path(folder)))))
