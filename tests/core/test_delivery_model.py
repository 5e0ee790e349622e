"""Nothing is lost or falsely acknowledged, whatever applications do."""

import pytest

from tests.delivery_model import machine
from tests.delivery_model.backends import BACKENDS


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "backend"), list(enumerate(BACKENDS)))
def test_nodes_behave_like_the_model(seed, backend):
    machine.run(backend, seed, examples=40)
