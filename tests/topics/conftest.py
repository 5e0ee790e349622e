"""Opens topics without a broker, on a clock that the test moves."""

import math
from contextlib import ExitStack, closing

import pytest

from ztransport.topics import Topics
from ztransport.topics._topics import table_of


class Opener:
    def __init__(self, directory, stack):
        self.directory, self.seconds, self._stack = directory, 0.0, stack

    def __call__(self, hold=None, grace=math.inf, **settings):
        """Close the earlier topics, and open the directory as a broker with these timers would."""
        self._stack.close()
        topics = self._stack.enter_context(closing(Topics(self.directory, **settings)))
        table_of(topics).clock.follow(lambda: self.seconds)
        table_of(topics).timers.set(hold, grace)
        return topics


@pytest.fixture(params=["memory", "disk"])
def opened(request, tmp_path):
    with ExitStack() as stack:
        yield Opener(tmp_path / "store" if request.param == "disk" else None, stack)


@pytest.fixture
def on_disk(tmp_path):
    with ExitStack() as stack:
        yield Opener(tmp_path / "store", stack)
