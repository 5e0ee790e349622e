"""Runs the model-based test of message delivery with many seeds; tests/core runs only a few."""

import itertools
import time
import traceback

import pytest

from tests.stress.delivery_model import machine
from tests.stress.delivery_model.backends import BACKENDS

pytestmark = pytest.mark.stress

EXAMPLES = 25


@pytest.mark.usefixtures("without_logging")
def test_random_sequences_of_api_calls_deliver_every_message_once_and_in_order(checks, option):
    """Runs seeds for `--minutes`: by default 1, and 0 runs one seed. A seed picks the backend."""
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
