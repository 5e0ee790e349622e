"""The model-based delivery test with seed after seed; tests/core runs only the first few."""

import itertools
import time
import traceback

import pytest

from tests.delivery_model import machine
from tests.delivery_model.backends import BACKENDS

pytestmark = pytest.mark.stress

EXAMPLES = 25


@pytest.mark.usefixtures("without_logging")
def test_random_api_use_delivers_what_the_model_predicts(checks, option):
    """`--minutes` defaults to 1, and 0 runs one seed. The seed also picks the backend."""
    first, end = option("seed", 0), time.monotonic() + 60 * option("minutes", 1)
    for seed in itertools.count(first):
        backend = machine.pick(list(BACKENDS), seed)
        try:
            machine.run(backend, seed, EXAMPLES)
        except Exception:
            checks.check(f"seed {seed} ({backend}): {traceback.format_exc(-4)}", met=False)
        if time.monotonic() >= end:
            break
    checks.note(f"seeds {first} to {seed}, {EXAMPLES} examples each")
