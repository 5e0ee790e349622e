"""A minimal event loop in virtual time, for simulations too long for Trio's mock clock."""

import heapq
import itertools
import math
from contextlib import suppress
from functools import partial


class Loop:
    """Runs timers, and coroutines that await a `Waiter`. It has the methods of a backend."""

    def __init__(self):
        self._now, self._timers, self._order = 0.0, [], itertools.count()

    def now(self):
        return self._now

    def is_real_time(self):
        return False

    def call_later(self, seconds, function, *arguments):
        if seconds < math.inf:
            timer = (self._now + seconds, next(self._order), function, arguments)
            heapq.heappush(self._timers, timer)

    def start(self, function, *arguments, after=0.0):
        self.call_later(after, lambda: self._step(function(*arguments)))

    def _step(self, task):
        with suppress(StopIteration):
            task.send(None).resume = partial(self.call_later, 0.0, self._step, task)

    def run_until(self, end):
        while self._timers and self._timers[0][0] <= end:
            self._now, _, function, arguments = heapq.heappop(self._timers)
            function(*arguments)
        self._now = end

    async def wait_bounded(self, waiter, seconds, **_):
        self.call_later(seconds, waiter.end, False)
        return await waiter

    async def raise_if_cancelled(self, *_):
        """Nothing is ever cancelled."""


class Waiter:
    """A result or an exception that one task awaits, like the extension's class of this name."""

    future = outcome = resume = None

    def end(self, outcome):
        if self.outcome is None:
            self.outcome = outcome
            if self.resume:
                self.resume()

    def unwrap(self):
        if isinstance(self.outcome, Exception):
            raise self.outcome
        return self.outcome

    def __await__(self):
        if self.outcome is None:
            yield self
        return self.unwrap()


class Notifier:
    """Wakes all waiting tasks, like the extension's class of this name."""

    def __init__(self, _engine):
        self._waiters = []

    def wait(self):
        self._waiters.append(Waiter())
        return self._waiters[-1]

    def notify(self):
        for waiter in self._waiters:
            waiter.end(True)
        self._waiters.clear()
