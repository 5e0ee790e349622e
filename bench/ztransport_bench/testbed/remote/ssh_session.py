"""Ties the processes on a `--hosts` machine to their SSH session, however the client ends.

Run as a program, it keeps the cluster's credentials in a private temporary file. Loaded as a Dask
preload, it ends the scheduler or worker. Both wait for EOF on standard input.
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
    """Dask's preload hook: make this scheduler or worker exit when its SSH session ends.

    The cleanup process of `host.reaper` then kills a worker's child processes.
    """

    def exit_at_end() -> None:
        _wait_for_end_of_session()
        os._exit(0)

    threading.Thread(target=exit_at_end, daemon=True).start()


def main() -> None:
    """Save the credentials from standard input in a temporary file until the SSH session ends.

    Prints the file's path, and the address at which SSH reached this host.
    """
    # The import fails with a clear message on a host without Dask.
    import distributed  # noqa: F401

    with tempfile.NamedTemporaryFile("w", prefix="ztransport-dask-", suffix=".pem") as file:
        file.write(json.loads(sys.stdin.readline()))
        file.flush()
        host = os.environ["SSH_CONNECTION"].split()[2]
        sys.stdout.write("\n" + json.dumps({"file": file.name, "host": host}) + "\n")
        sys.stdout.flush()
        _wait_for_end_of_session()


if __name__ == "__main__":
    main()
