"""Times the loading of every kind of private key file; tests/tls checks only the outcomes."""

import pytest

from tests.support.key_formats import cells

pytestmark = pytest.mark.stress

LOAD_MS_MAX = 50
DECRYPT_MS_MAX = 1_000


@pytest.mark.usefixtures("without_logging")
def test_every_key_file_is_loaded_or_refused_quickly(tmp_path_factory, checks):
    slowest = {LOAD_MS_MAX: (0.0, ""), DECRYPT_MS_MAX: (0.0, "")}
    for cell in cells.cells():
        outcome = cells.outcome(cell, tmp_path_factory.mktemp("key"))
        checks.check(f"{cell.name}: {outcome.text}", cells.is_expected(cell.expected, outcome.text))
        is_encrypted = cell.name.startswith(("encrypted", "PKCS#12", "PBES"))
        limit = DECRYPT_MS_MAX if is_encrypted else LOAD_MS_MAX
        slowest[limit] = max(slowest[limit], (outcome.seconds * 1e3, cell.name))
    for limit, (ms, name) in slowest.items():
        checks.at_most(f"slowest of its kind, {name}", ms, limit, "ms")
