"""Async handlers share tasks where none suspends, and cannot tell."""

import asyncio
import contextvars

import pytest
import trio

import ztransport as zt
from tests.support.backends import every_face, pair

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


@every_face
def test_a_failure_or_a_cancellation_ends_only_its_own_request(face):
    async def main():
        cancelled = face.Event()

        async def choose(message):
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
