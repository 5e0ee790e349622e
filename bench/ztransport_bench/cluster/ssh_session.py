"""What runs on a host of `--hosts` and must end with its SSH session, however the client ends.

As a program it holds the cluster's credentials in a private file. As a preload it ends the Dask
scheduler or worker. Both wait for the end of their standard input.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import threading

__all__ = ["dask_setup"]


def _wait_for_end_of_session() -> None:
    while os.read(0, 4_096):
        pass


def dask_setup(_server: object) -> None:
    """Exit when the session ends. A worker's processes are then ended by its reaper."""

    def exit_at_end() -> None:
        _wait_for_end_of_session()
        os._exit(0)

    threading.Thread(target=exit_at_end, daemon=True).start()


def main() -> None:
    """Read the PEM, and print its file and the address at which this host was reached."""
    import distributed  # noqa: F401  # a host without Dask fails here, with its name

    with tempfile.NamedTemporaryFile("w", prefix="ztransport-dask-", suffix=".pem") as file:
        file.write(json.loads(sys.stdin.readline()))
        file.flush()
        host = os.environ["SSH_CONNECTION"].split()[2]
        sys.stdout.write("\n" + json.dumps({"file": file.name, "host": host}) + "\n")
        sys.stdout.flush()
        _wait_for_end_of_session()


if __name__ == "__main__":
    main()
