"""A model of the handlers of one-way messages.

They must start in the order of their messages, and a graceful shutdown must let them finish.
"""

import functools
import threading
import time

from tests.stress.delivery_model.backends import BRIEFLY, HANG_SECONDS, in_thread
from tests.stress.delivery_model.flows import Flow

SUBJECT = "handled"


class Handled:
    """A one-way message handler on the server that can be held up, and the clients that feed it."""

    def __init__(self, backend, server, peers):
        self._backend, self._server = backend, server
        self._started, self._finished, self._sent = [], [], 0
        self._may_finish = threading.Event()
        self._may_finish.set()
        self._flows = [
            Flow(backend, b"%d" % number, None, functools.partial(peer.send_many, SUBJECT))
            for number, peer in enumerate(peers)
        ]
        self._has_tasks = hasattr(backend, "async_library")
        backend.call(server.handle, SUBJECT, self._in_task if self._has_tasks else self._in_thread)

    def send(self, senders, count, size):
        for flow in self._flows[:senders]:
            flow.send(count, size)
            self._sent += count

    def hold(self, count):
        """Wait for earlier handlers, then send ``count`` messages whose handlers stay blocked."""
        self._wait_for_senders()
        self._wait_until(lambda: len(self._finished) == self._sent, "a handler never ran")
        self._may_finish.clear()
        self.send(1, count, 10)
        self._wait_for_senders()

    def shut_down(self):
        """Check that a drain waits while handlers are blocked, and then succeeds."""
        call, server = self._backend.call, self._server
        held = self._sent - len(self._finished)
        self._wait_until(lambda: call(server.statistics).unfinished == held, "a wrong count")
        draining = in_thread(call, server.drain, HANG_SECONDS, within=None)
        time.sleep(5 * BRIEFLY)
        assert not draining.done(), "a drain ignored unfinished handlers"
        self._may_finish.set()
        assert draining.result(), "a drain did not end"
        assert len(self._finished) == self._sent, "a drain ended before its handlers"
        self._check_order()

    def release(self):
        self._may_finish.set()

    def _check_order(self):
        for payload in self._started:
            self._flows[int(payload.partition(b"/")[0])].arrived(payload)

    async def _in_task(self, message):
        self._started.append(message.payload)
        await self._backend.async_library.sleep(0)
        while not self._may_finish.is_set():
            await self._backend.async_library.sleep(BRIEFLY)
        self._finished.append(None)

    def _in_thread(self, message):
        self._started.append(message.payload)
        self._may_finish.wait()
        self._finished.append(None)

    def _wait_for_senders(self):
        for flow in self._flows:
            flow.wait_for_sender()

    @staticmethod
    def _wait_until(condition, failure):
        end = time.monotonic() + HANG_SECONDS
        while not condition():
            assert time.monotonic() < end, failure
            time.sleep(BRIEFLY)
