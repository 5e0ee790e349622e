"""A simulated disk under a broker's process, which can lose power, fill up or fail.

A power cut keeps what was synced, and any part of the rest. The creation and the deletion of a file
always outlast it.
"""

import itertools
import subprocess
from pathlib import Path

SECTOR_BYTES = 512


class Disk:
    """The directory `store`, and what a broker with `variables` has synced of it."""

    def __init__(self, folder):
        folder = folder.resolve()
        self.store, self._state = folder / "store", folder / "disk"
        (self._state / "synced").mkdir(parents=True)
        library, source = self._state / "disk.so", Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-shared", "-fPIC", "-pthread", "-o", library, source], check=True)
        self.variables = {
            "LD_PRELOAD": str(library),
            "DISK_STORE": str(self.store),
            "DISK_STATE": str(self._state),
        }

    def begin(self, fault):
        """Let no file grow ("full"), or let each sync fail ("broken") or do nothing ("lazy")."""
        (self._state / fault).touch()

    def end(self, fault):
        (self._state / fault).unlink()

    def cut_power(self, choices=None):
        """After a kill, undo all unsynced writes, or with a `Random` only some of their sectors."""
        for path in self.store.iterdir():
            copy = self._state / "synced" / path.name
            left = copy.read_bytes() if copy.exists() else b""
            if choices is not None and left != path.read_bytes():
                left = _torn(left, path.read_bytes(), choices)
            path.write_bytes(left)
            copy.write_bytes(left)


def _torn(synced, written, choices):
    size = choices.choice([len(synced), len(written)])
    pairs = itertools.zip_longest(_sectors(synced), _sectors(written), fillvalue=b"")
    return b"".join(choices.choice(pair).ljust(SECTOR_BYTES, b"\0") for pair in pairs)[:size]


def _sectors(data):
    return (data[start : start + SECTOR_BYTES] for start in range(0, len(data), SECTOR_BYTES))
