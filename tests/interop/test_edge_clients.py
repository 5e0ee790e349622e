"""A real Zeebe client works through an edge over TLS, with a token that it requests itself.

`make test-all` builds the client. tests/stress/edge_upstream runs the session with four others.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.edge_identities import IdentityProvider, idp, shared_idp
from tests.support.edge_sessions import expected, session

__all__ = ["idp", "shared_idp"]


@pytest.mark.slow
async def test_pyzeebe_completes_a_full_session_through_the_edge(
    idp: IdentityProvider, tmp_path: Path
) -> None:
    found = await session("pyzeebe", idp, tmp_path)
    assert found.steps == expected("pyzeebe"), found.printed
    assert found.open_jobs == 0, found.printed
