"""Model-based test: no sequence of API calls loses or falsely acknowledges a message."""

import pytest

from tests.stress.delivery_model import machine
from tests.stress.delivery_model.backends import BACKENDS


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "backend"), list(enumerate(BACKENDS)))
def test_random_api_calls_match_the_delivery_model(seed, backend):
    machine.run(backend, seed, examples=40)
