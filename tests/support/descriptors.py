"""Finds the file descriptors that a function leaks."""

import gc
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path


def leaked_descriptors(function: Callable[[], object]) -> set[tuple[str, Path]]:
    """Call `function` twice, and return the descriptors that the second call leaves open.

    The first call may open descriptors that last as long as the process. Sets are compared, not
    counts: without the GIL, earlier tests' garbage may survive several collections, and close its
    descriptors during the call.
    """
    function()
    before = _open_descriptors()
    function()
    return _open_descriptors() - before


def _open_descriptors() -> set[tuple[str, Path]]:
    gc.collect()
    found = set()
    for link in list(Path("/proc/self/fd").iterdir()):
        with suppress(FileNotFoundError):  # The listing's own descriptor is closed by now.
            found.add((link.name, link.readlink()))
    return found
