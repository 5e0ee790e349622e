"""A process that outlives a killed run, to kill its children and remove its folders.

It reads registrations from standard input: "+group 17", "-group 17", "+folder PATH", "-folder
PATH". At EOF, whatever the cause, it kills the remaining process groups and removes the remaining
folders. It imports nothing from this package, so that it starts quickly.
"""

import os
import shutil
import signal
import sys


def main() -> None:
    """Track the registered process groups and folders until EOF, then clean them up."""
    kept: dict[str, set[str]] = {"group": set(), "folder": set()}
    for line in sys.stdin:
        verb, value = line.rstrip("\n").split(" ", 1)
        known = kept[verb[1:]]
        (known.add if verb[0] == "+" else known.discard)(value)
    for group in kept["group"]:
        try:
            os.killpg(int(group), signal.SIGKILL)
        except ProcessLookupError:
            continue  # the process group has already exited
    for folder in kept["folder"]:
        shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    main()
