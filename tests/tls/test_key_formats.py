"""Every key file format either loads or is rejected with its cause."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.key_formats import cells
from tests.support.key_formats.cells import LOADS, Cell


@pytest.mark.parametrize("cell", cells.cells(), ids=lambda cell: cell.name)
def test_each_key_format_loads_or_is_rejected_as_expected(cell: Cell, tmp_path: Path) -> None:
    outcome = cells.outcome(cell, tmp_path)
    assert cells.is_expected(cell.expected, outcome), outcome


@pytest.mark.slow
def test_a_key_file_always_loads_while_it_is_being_replaced_by_rename(tmp_path: Path) -> None:
    assert cells.replaced(tmp_path, cells.by_rename) == {LOADS}


def test_a_key_file_being_rewritten_in_place_loads_or_fails_without_leaking_the_key(
    tmp_path: Path,
) -> None:
    """The checks are in `cells.outcome`: each error names the path, and quotes no key material."""
    assert cells.replaced(tmp_path, cells.in_place)


@pytest.mark.parametrize("mode", [0o644, 0o444])
def test_a_world_readable_key_file_logs_a_warning(
    mode: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    cells.write(tmp_path, cells.p256().pem(), mode)
    cell = Cell("", LOADS, None)
    assert cells.outcome(cell, tmp_path) == LOADS
    assert f"{tmp_path / cells.FILE}: can be read" in caplog.text
