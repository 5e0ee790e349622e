"""Maturin's build backend, which here refuses other systems before it fetches or compiles Rust."""

import os
import sys

REFUSAL = """\
ztransport is Linux only. On macOS or Windows, start a Linux container from a checkout:
    docker build -t ztransport -f Containerfile .
    docker run -it --name ztransport ztransport"""

# Maturin warns of any backend but its own.
os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"


def __getattr__(hook: str) -> object:
    """Return one of maturin's hooks."""
    if sys.platform != "linux":
        sys.exit(REFUSAL)
    import maturin

    return getattr(maturin, hook)
