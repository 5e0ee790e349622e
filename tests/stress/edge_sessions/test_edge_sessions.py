"""Five real Zeebe client libraries work through an edge in front of the example job broker."""

import pytest

from tests.support.edge_identities import idp, shared_idp
from tests.support.edge_sessions import CLIENTS, expected, session

__all__ = ["idp", "shared_idp"]

pytestmark = [pytest.mark.stress, pytest.mark.tools]


@pytest.mark.parametrize("client", [pytest.param(c, marks=pytest.mark.part(c)) for c in CLIENTS])
async def test_a_zeebe_client_gets_a_token_and_completes_its_jobs(client, idp, tmp_path, checks):
    found = await session(client, idp, tmp_path)
    checks.note(", ".join(f"{step}: {result}" for step, result in found.steps.items()))
    assert found.steps == expected(client), found.printed
    assert found.open_jobs == 0, found.printed
