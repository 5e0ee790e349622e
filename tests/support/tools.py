"""Third-party programs that the interoperability tests run."""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

BUILT = ROOT / "target" / "grpc-clients"


def built(name: str) -> Path:
    """The folder of a client that was built."""
    missing = BUILT / name / "missing"
    if missing.exists():
        pytest.skip(missing.read_text())
    if not (BUILT / name / ".built").exists():
        pytest.skip("`make test` builds the gRPC clients")
    return BUILT / name
