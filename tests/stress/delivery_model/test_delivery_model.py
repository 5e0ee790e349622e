"""Runs the model-based test of message delivery with many seeds; tests/core runs only a few.

A Hypothesis state machine sends, reads, holds, acknowledges, cancels and closes in random order,
with real nodes. It uses plaintext, up to four streams and messages of up to 60 kB, and breaks no
connections.

Repeat a failure with `--seed N --minutes 0`. The seed fixes the steps but not their timing, so a
race may need several runs.
"""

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
