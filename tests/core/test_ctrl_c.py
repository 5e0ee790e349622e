"""Ctrl-C under Trio, at the points inside a call where it could crash Trio or get lost."""

import sys
from contextlib import contextmanager

import pytest
import trio

from tests.support.backends import HANG_SECONDS, TrioBackend, pair, trio_only


@contextmanager
def ctrl_c_after(name, when=lambda: True):
    """Raise `KeyboardInterrupt` once, as a function returns: Python runs signal handlers there.

    A Python function is named by its own name, or by the class that it initialises.
    """
    raised = []

    def profile(frame, event, function):
        if event == "c_return":
            is_due = function.__qualname__.endswith(name)
        elif event == "return" and frame.f_code.co_name == "__init__":
            is_due = type(frame.f_locals.get("self")).__name__ == name
        else:
            is_due = event == "return" and frame.f_code.co_name == name
        if is_due and when():
            raised.append(name)
            raise KeyboardInterrupt  # This also removes the profile function.

    former = sys.getprofile()
    sys.setprofile(profile)
    try:
        yield raised
    finally:
        sys.setprofile(former)


async def echo(message):
    return message.payload


@pytest.mark.parametrize(
    ("safe_mode", "point"), [("0", "_request"), ("0", "WaitTaskRescheduled"), ("1", "_request")]
)
def test_the_reply_to_an_interrupted_request_ends_no_later_wait(safe_mode, point, monkeypatch):
    monkeypatch.setenv("ZTRANSPORT_SAFE_MODE", safe_mode)
    if point == "WaitTaskRescheduled":  # Only on an untested Trio does each wait create one.
        monkeypatch.setattr(trio, "__version__", "0.99.0")

    async def main():
        async with pair(TrioBackend()) as (server, peer):
            server.handle("echo", lambda message: message.payload)
            with pytest.raises(KeyboardInterrupt), ctrl_c_after(point):
                await peer.request("echo", b"first")
            done = trio.Event()

            async def follow():
                assert await peer.request("echo", b"second") == b"second"
                done.set()

            async with trio.open_nursery() as nursery:
                nursery.start_soon(follow)
                await done.wait()

    TrioBackend().run(main)


@trio_only
async def test_a_subscription_can_be_read_after_an_interrupted_read(backend):
    async with pair(backend) as (server, peer), server.subscribe("news") as news:
        with pytest.raises(KeyboardInterrupt), ctrl_c_after("_readable"):
            await anext(news)
        await peer.send("news", b"1")
        assert (await anext(news)).payload == b"1"


def test_a_handler_task_that_is_interrupted_as_it_goes_idle_gets_no_more_calls(monkeypatch):
    monkeypatch.delenv("ZTRANSPORT_SAFE_MODE", raising=False)
    replies, handled = [], []

    async def echo(message):
        handled.append(message.payload)
        return message.payload

    async def main():
        async with pair(TrioBackend()) as (server, peer):
            server.handle("echo", echo)
            await peer.request("echo", b"")  # The first task may only run the self-test.
            ctrl_c = ctrl_c_after("Worker.advance", lambda: b"1" in handled)
            with trio.CancelScope(shield=True), ctrl_c as raised:
                while len(replies) < 10:
                    replies.append(await peer.request("echo", b"1", timeout=HANG_SECONDS))
            assert raised
            await trio.sleep_forever()

    with pytest.raises(KeyboardInterrupt):
        TrioBackend().run(main)
    assert replies == [b"1"] * 10


def test_a_handler_that_is_interrupted_before_its_first_step_is_closed_without_a_warning(recwarn):
    async def main():
        async with pair(TrioBackend()) as (server, peer):
            server.handle("echo", echo)
            with ctrl_c_after("Worker.advance"):
                await peer.send("echo", b"")
                await trio.sleep_forever()

    with pytest.raises(KeyboardInterrupt):
        TrioBackend().run(main)
    assert not [one for one in recwarn if "'echo' was never awaited" in str(one.message)]


def test_a_sender_that_looks_for_its_cancellation_does_not_swallow_ctrl_c():
    async def main():
        async with pair(TrioBackend()) as (server, peer):
            server.handle("work", lambda _: None)
            with ctrl_c_after("current_effective_deadline") as raised:
                while not raised:
                    await peer.send("work", b"")

    with pytest.raises(KeyboardInterrupt):
        TrioBackend().run(main)
