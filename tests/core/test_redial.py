"""The redial loop that `connect` and groups share."""

import random

import pytest

import ztransport as zt
from tests.support.backends import every_backend, open_node
from ztransport._core.redial import Backoff

HOUR_MS = 3_600_000


@pytest.mark.parametrize(
    ("limits", "bounds"),
    [
        (zt.Limits(), [0.05, 0.1, 0.2, 0.4, 0.8, 1, 1]),
        (zt.Limits(redial_base_ms=300), [0.3, 0.6, 1.2, 2, 2]),
        (zt.Limits(redial_cap_ms=60), [0.05, 0.06, 0.06]),
        (zt.Limits(redial_base_ms=60_000, redial_cap_ms=60_000), [60, 60]),
    ],
)
def test_pauses_double_within_the_limits_that_are_set(limits, bounds, monkeypatch):
    monkeypatch.setattr(random, "uniform", max)
    backoff = Backoff(limits, float)
    assert [backoff.next() for _ in bounds] == bounds
    backoff.reset()
    assert backoff.next() == bounds[0]


@every_backend
async def test_closing_the_node_ends_the_pause_of_connect(backend, monkeypatch):
    pausing, pauses = backend.Event(), []

    def longest(_, bound):
        pausing.set()
        pauses.append(bound)
        return bound

    async def connect():
        with pytest.raises(zt.Closed):
            await client.connect(gone.address, wait=float("inf"))

    monkeypatch.setattr(random, "uniform", longest)
    limits = zt.Limits(redial_base_ms=HOUR_MS, redial_cap_ms=HOUR_MS)
    async with open_node(backend) as gone:
        pass
    async with backend.tasks() as tasks, open_node(backend, None, limits=limits) as client:
        tasks.start(connect)
        await pausing.wait()
    assert pauses == [3_600]
