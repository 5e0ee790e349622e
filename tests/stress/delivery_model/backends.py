"""One blocking interface to asyncio, uvloop, Trio and threads, for the state machine's steps."""

import asyncio
import inspect
import math
import threading
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext

import trio
import uvloop

import ztransport
import ztransport.sync

HANG_SECONDS = 10
"""A call that the model expects to return counts as hung after this many seconds."""

BRIEFLY = 0.002
"""The seconds after which a test step that checks cancellation cancels its call."""

END = object()
"""The sentinel that the backends' `next` returns for an exhausted iterator."""


class Waiting(Exception):
    """The call was still waiting at its timeout, and was cancelled."""


class WorkerFailed(Exception):
    """The exception that the simulated application raises inside a stream's ``with`` block."""


def in_thread(function, *arguments, **named):
    """Start a call in a daemon thread and return its future."""
    outcome = Future()

    def run():
        try:
            outcome.set_result(function(*arguments, **named))
        except Exception as error:
            outcome.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return outcome


class Sync:
    zt = ztransport.sync

    def running(self):
        return nullcontext(self)

    def call(self, function, *arguments, within=HANG_SECONDS, **named):
        try:
            with nullcontext() if within is None else self.zt.timeout(within):
                return function(*arguments, **named)
        except ztransport.DeadlineExceeded as error:
            raise Waiting(function) from error

    def next(self, iterator, within=HANG_SECONDS):
        return self.call(next, iterator, END, within=within)

    def entered(self, block):
        return block

    def stream_handler(self, accepted):
        """Return a stream handler that queues its stream, with a function that ends the handler."""

        def handler(stream):
            ending = Future()
            accepted.put((stream, ending.set_result))
            if error := ending.result():
                raise error

        return handler

    def handler(self, function):
        return function


class _Loop:
    """Lets blocking code call an event loop in a background thread, with the methods of `Sync`."""

    zt = ztransport

    @contextmanager
    def running(self):
        started = Future()
        ended = in_thread(self._run, started)
        stop = started.result(HANG_SECONDS)
        try:
            yield self
        finally:
            stop()
            ended.result(HANG_SECONDS)

    def call(self, function, *arguments, within=HANG_SECONDS, **named):
        async def called():
            result = function(*arguments, **named)
            return await result if inspect.isawaitable(result) else result

        return self._call(called, within)

    def next(self, iterator, within=HANG_SECONDS):
        return self.call(anext, iterator, END, within=within)

    @contextmanager
    def entered(self, block):
        """Hold an ``async with`` block open from blocking code; one task enters and exits it."""
        entered = Future()

        async def hold():
            async with block as value:
                await self._hold_open(value, entered.set_result)

        left = in_thread(self.call, hold, within=None)
        left.add_done_callback(lambda _: entered.done() or entered.set_exception(left.exception()))
        value, leave = entered.result(HANG_SECONDS)
        error = None
        try:
            yield value
        except WorkerFailed as raised:
            error = raised
        finally:
            leave(error)
            left.result(HANG_SECONDS)

    def stream_handler(self, accepted):
        return lambda stream: self._hold_open(stream, accepted.put)

    def handler(self, function):
        async def handler(message):
            await self.async_library.sleep(BRIEFLY)
            return function(message)

        return handler

    async def _hold_open(self, value, hand_out):
        left, errors = self.async_library.Event(), []

        def leave(error):
            errors.append(error)
            self.call(left.set)

        hand_out((value, leave))
        await left.wait()
        if errors[0]:
            raise errors[0]


class Trio(_Loop):
    async_library = trio

    def _run(self, started):
        async def main():
            token = self._token = trio.lowlevel.current_trio_token()
            stopped = trio.Event()
            started.set_result(lambda: token.run_sync_soon(stopped.set))
            await stopped.wait()

        trio.run(main)

    def _call(self, called, within):
        async def bounded():
            with trio.move_on_after(within or math.inf):
                return await called()
            raise Waiting

        try:
            return trio.from_thread.run(bounded, trio_token=self._token)
        except trio.Cancelled:
            raise Waiting from None


class Asyncio(_Loop):
    async_library = asyncio
    _new_loop = staticmethod(asyncio.new_event_loop)

    def _run(self, started):
        async def main():
            loop = self._loop = asyncio.get_running_loop()
            stopped = asyncio.Event()
            started.set_result(lambda: loop.call_soon_threadsafe(stopped.set))
            await stopped.wait()

        with asyncio.Runner(loop_factory=self._new_loop) as runner:
            runner.run(main())

    def _call(self, called, within):
        async def bounded():
            try:
                async with asyncio.timeout(within):
                    return await called()
            except TimeoutError as error:
                raise Waiting from error

        return asyncio.run_coroutine_threadsafe(bounded(), self._loop).result()


class Uvloop(Asyncio):
    _new_loop = staticmethod(uvloop.new_event_loop)


BACKENDS = {"asyncio": Asyncio, "uvloop": Uvloop, "trio": Trio, "sync": Sync}
