"""Third-party programs that tests run, and the pytest marker `tools` for those tests.

`make test` leaves the marked tests out and `make test-all` runs them. A test is marked
automatically if it is in one of `FOLDERS` or uses one of `FIXTURES`. Any other test that calls
`built` needs `@pytest.mark.tools`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
BUILT = ROOT / "target" / "grpc-clients"
FOLDERS = [ROOT / "tests" / name for name in ("interop", "bench/end_to_end", "bench/comparisons")]
FIXTURES = {"shared_idp", "slapd"}

_running: list[pytest.Item] = []


def pytest_itemcollected(item: pytest.Function) -> None:
    if any(map(item.path.is_relative_to, FOLDERS)) or FIXTURES & set(item.fixturenames):
        item.add_marker(pytest.mark.tools)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    _running[:] = [item]


def built(name: str) -> Path:
    """Return the folder of a program from scripts/grpc_clients.py; skip the test if missing."""
    for item in _running:
        assert item.get_closest_marker("tools"), f"this test runs {name}: mark it `tools`"
    missing = BUILT / name / "missing"
    if missing.exists():
        pytest.skip(missing.read_text())
    if not (BUILT / name / ".built").exists():
        pytest.skip(f"`make test-all` builds {name}")
    return BUILT / name
