"""Model-based test: no sequence of API calls loses or falsely acknowledges a message.

A Hypothesis state machine sends, reads, holds, acknowledges, cancels and closes in random order,
with real nodes. It uses plaintext, up to four streams and messages of up to 60 kB, and breaks no
connections.

Repeat a failure with `--seed N`, which is the first of several seeds. A seed fixes the steps but
not their timing, so a race may need several runs.
"""

import traceback

import pytest

from tests.stress.delivery_model import machine
from tests.stress.delivery_model.backends import BACKENDS
from tests.support.tiers import parts


@pytest.mark.usefixtures("without_logging")
@pytest.mark.parametrize("backend", parts(BACKENDS))
def test_random_sequences_of_api_calls_deliver_every_message_once_and_in_order(
    backend, checks, scale, seed
):
    seeds = range(seed, seed + scale(1, 5))
    for number in seeds:
        try:
            machine.run(backend, number, scale(10, 25))
        except Exception:
            checks.check(f"seed {number}: {traceback.format_exc(-4)}", met=False)
    checks.note(f"seeds {seeds[0]} to {seeds[-1]}")
