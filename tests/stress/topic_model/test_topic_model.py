"""The broker's promise holds for 5,000 random histories, and so do the seats of replicas.

It takes about ten minutes. Every twentieth history runs on the store on disk.
"""

import pytest

from tests.support.topic_model import replicas, scenario

pytestmark = pytest.mark.usefixtures("without_logging")


def failing_seeds(run, count):
    failing = []
    for seed in range(count):
        try:
            run(seed)
        except AssertionError:
            failing.append(seed)
    return failing


@pytest.mark.part("promise")
def test_the_promise_holds(tmp_path, checks, scale):
    def run(seed):
        scenario.Scenario(seed, None if seed % 20 else tmp_path / str(seed)).run()

    failing = failing_seeds(run, scale(2, 5_000))
    checks.exactly(f"failing seeds {failing[:9]}", len(failing), 0)


@pytest.mark.part("replicas")
def test_a_shared_partition_has_one_reader(checks, scale):
    failing = failing_seeds(lambda seed: replicas.Scenario(seed).run(), scale(2, 5_000))
    checks.exactly(f"failing seeds {failing[:9]}", len(failing), 0)
