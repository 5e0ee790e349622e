"""A real client of Zeebe works through an edge: it requests its own token, over TLS.

`make test-all` builds it. `make edge` does the same with four others.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.edge_identities import IdentityProvider, idp, shared_idp
from tests.support.edge_sessions import expected, session

__all__ = ["idp", "shared_idp"]


@pytest.mark.slow
async def test_a_session_of_pyzeebe(idp: IdentityProvider, tmp_path: Path) -> None:
    found = await session("pyzeebe", idp, tmp_path)
    assert found.steps == expected("pyzeebe"), found.printed
    assert found.open_jobs == 0, found.printed
