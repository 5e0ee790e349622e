"""Async handlers share tasks where none suspends, and cannot tell."""

import asyncio
import contextvars
import types

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioFace, every_face, pair

CALLER = contextvars.ContextVar("caller", default=b"nobody")
BURST = [b"%d" % number for number in range(300)]


def current_task(face):
    return trio.lowlevel.current_task() if face.name == "trio" else asyncio.current_task()


@every_face
def test_a_burst_of_short_handlers_runs_in_order_in_few_tasks(face):
    seen, tasks = [], set()

    async def note(message):
        seen.append(message.payload)
        tasks.add(current_task(face))
        return message.payload

    async def main():
        async with pair(face) as (server, peer):
            server.handle("note", note)
            assert await peer.request_many("note", BURST) == BURST

    face.run(main)
    assert seen == BURST
    assert None not in tasks
    assert len(tasks) < len(BURST) / 10


@every_face
def test_handlers_that_wait_for_each_other_all_run(face):
    async def main():
        arrived, everybody = [], face.Event()

        async def meet(message):
            arrived.append(message.payload)
            if len(arrived) == len(BURST):
                everybody.set()
            await everybody.wait()
            return message.payload

        async with pair(face) as (server, peer):
            server.handle("meet", meet)
            assert await peer.request_many("meet", BURST) == BURST

    face.run(main)


@every_face
@pytest.mark.parametrize("suspends", [False, True])
def test_each_request_of_a_burst_has_its_own_context(face, suspends):
    async def swap(message):
        before = CALLER.get()
        if int(message.payload) % 3:
            CALLER.set(message.payload)
            if suspends:
                await face.checkpoint()
            assert CALLER.get() == message.payload
        return before

    async def main():
        CALLER.set(b"opener")
        async with pair(face) as (server, peer):
            server.handle("swap", swap)
            for _ in range(3):
                assert set(await peer.request_many("swap", BURST)) == {b"opener"}

    face.run(main)


async def test_trio_changes_the_context_without_a_pass_of_its_loop():
    steps = []

    class Steps(trio.abc.Instrument):
        def before_task_step(self, task):
            steps.append(task)

    async def note(message):
        CALLER.set(message.payload)
        return trio.lowlevel.current_task().context[CALLER]

    async with pair(TrioFace()) as (server, peer):
        server.handle("note", note)
        trio.lowlevel.add_instrument(Steps())
        assert await peer.request_many("note", BURST) == BURST
    assert len(steps) < len(BURST) / 2


@pytest.mark.parametrize("payload", [b"fail", b"thread", b"timeout", b"foreign"])
async def test_a_handler_after_a_change_of_context_is_an_ordinary_task(
    caplog, monkeypatch, payload
):
    @types.coroutine
    def foreign():
        yield "not for Trio"

    async def choose(message):
        CALLER.set(message.payload)
        if message.payload == b"thread":
            return await trio.to_thread.run_sync(trio.from_thread.run_sync, CALLER.get)
        if message.payload == b"timeout":
            with trio.move_on_after(0):
                await trio.sleep_forever()
        if message.payload == b"foreign":
            with pytest.raises(TypeError):
                await foreign()
        if message.payload == b"fail":
            raise ValueError
        return CALLER.get()

    logged = []

    def note(record):
        if record.exc_info:
            logged.append(CALLER.get())
        return False

    monkeypatch.setattr(caplog.handler, "filters", [note])
    async with pair(TrioFace()) as (server, peer):
        server.handle("choose", choose)
        replies = await peer.request_many("choose", [b"1", payload, b"2"])
    assert replies[::2] == [b"1", b"2"]
    assert (logged == [payload]) if payload == b"fail" else (replies[1] == payload)


@every_face
@pytest.mark.parametrize("sets_variable", [False, True])
def test_a_failure_or_a_cancellation_ends_only_its_own_request(face, sets_variable):
    async def main():
        cancelled = face.Event()

        async def choose(message):
            if sets_variable:
                CALLER.set(message.payload)
            if message.payload == b"fail":
                raise zt.Rejected(1, "no")
            if message.payload == b"hang":
                try:
                    await face.sleep_forever()
                finally:
                    cancelled.set()
            return message.payload

        async with pair(face) as (server, peer):
            server.handle("choose", choose)
            replies = await peer.request_many(
                "choose", [b"1", b"fail", b"2", b"hang", b"3"], timeout=1
            )
            assert replies[::2] == [b"1", b"2", b"3"]
            assert [type(reply) for reply in replies[1::2]] == [zt.Rejected, zt.DeadlineExceeded]
            await cancelled.wait()
            assert await peer.request_many("choose", BURST) == BURST

    face.run(main)
