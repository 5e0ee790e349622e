"""The work queue of `examples/`, in situations that its chapter does not show."""

from __future__ import annotations

import re
import runpy
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport as zt
from tests.support.waiting import until
from ztransport.testing import crash, loopback_cluster

EXAMPLE = Path(__file__).parents[2] / "examples/work_queue.py"
PAUSE_SECONDS = 0.02


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


async def test_a_worker_keeps_looking_for_brokers_while_none_is_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await trio.Path("cluster.key").write_bytes(bytes(range(32)))
    serve = runpy.run_path(str(EXAMPLE))["serve"]
    serve.__globals__.update(SEEDS=[], tls=lambda _: None)
    request_all, attempts = zt.Group.request_all, []

    async def counted(group: zt.Group, *arguments: Any, **_: Any) -> Any:
        attempts.append(arguments)
        if len(attempts) == 2:
            scope.cancel()
        return await request_all(group, *arguments, timeout=0.01)

    monkeypatch.setattr(zt.Group, "request_all", counted)
    with trio.CancelScope() as scope:
        await serve("worker", "cook", "127.0.0.1:0")
    assert attempts == [("register", b"")] * 2


async def test_a_job_may_wait_and_run_for_any_time() -> None:
    deadlines = []
    async with loopback_cluster(["cook", "ada"]) as (cook, ada), trio.open_nursery() as nursery:
        queue = runpy.run_path(str(EXAMPLE))["Queue"](ada, nursery)
        feed = queue.feed

        async def without_the_tests_deadline(*arguments: Any) -> None:
            with trio.CancelScope(shield=True):
                await feed(*arguments)

        queue.feed = without_the_tests_deadline
        cook.handle("job", lambda job: deadlines.append(job.deadline))
        with queue.tail:  # Closing it ends the feeding tasks.
            broker = await cook.connect(ada.address)
            for subject in ("put", "register"):
                await broker.request(subject, b"")
            await finished(queue)
        nursery.cancel_scope.cancel()
    queue.file.close()
    assert deadlines == [None]


@asynccontextmanager
async def queue_and_workers(*names: str) -> AsyncIterator[tuple[Any, ...]]:
    example = runpy.run_path(str(EXAMPLE))["Queue"]
    example.retry.__globals__["RETRY_SECONDS"] = PAUSE_SECONDS
    async with loopback_cluster(["ada", *names]) as (ada, *workers), trio.open_nursery() as nursery:
        queue = example(ada, nursery)
        yield queue, *[(worker, await worker.connect(ada.address)) for worker in workers]
        nursery.cancel_scope.cancel()
    queue.file.close()


async def finished(queue: Any) -> None:
    while queue.unfinished:  # noqa: ASYNC110
        await trio.sleep(0.005)


async def test_a_job_that_always_fails_is_retried_after_pauses_and_then_dropped(capsys) -> None:
    attempts, made = [], []

    def work(job: zt.Message) -> bytes:
        if job.payload == b"stone soup":
            attempts.append(trio.current_time())
            raise zt.Rejected(1, "too hard")
        made.append(job.payload)
        return b""

    async with queue_and_workers("cook") as (queue, (cook, broker)):
        cook.handle("job", work)
        await broker.request("register", b"")
        for job in (b"stone soup", b"tea"):
            await broker.request("put", job)
            await finished(queue)
        assert len(queue.slots) == 4
    assert (len(attempts), made) == (5, [b"tea"])
    assert min(later - earlier for earlier, later in pairwise(attempts)) >= PAUSE_SECONDS
    assert re.fullmatch("gave up on stone soup - .*too hard.*\n", capsys.readouterr().out)


@pytest.mark.parametrize("end", ["crash", "drain"])
async def test_the_loss_of_a_worker_counts_as_no_attempt_of_a_job(end: str) -> None:
    held, made = [], []
    async with queue_and_workers("cook", "chef") as (queue, (cook, cooks), (chef, chefs)):
        queue.retry.__globals__["ATTEMPTS_MAX"] = 1
        cook.handle("job", lambda job: held.append(job.defer()))
        chef.handle("job", lambda job: made.append(job.payload))
        await cooks.request("register", b"")
        await chefs.request("put", b"tea")
        while not held:  # noqa: ASYNC110
            await trio.sleep(0.005)
        if end == "crash":
            crash(cook)
        else:
            await cook.drain(0.02, cancel=False)
        await chefs.request("put", b"soup")
        await chefs.request("register", b"")
        while b"soup" not in made:  # noqa: ASYNC110
            await trio.sleep(0.005)
        if end == "drain":
            crash(cook)
        await finished(queue)
    assert sorted(made) == [b"soup", b"tea"]


BROKER = """
import trio, ztransport as zt
from work_queue import Queue

async def main():
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="ada", tls=None) as node:
        async with trio.open_nursery() as nursery:
            Queue(node, nursery)
            print(node.address, flush=True)
            await trio.sleep_forever()

trio.run(main)
"""


@asynccontextmanager
async def killed_broker(node: zt.Node) -> AsyncIterator[zt.Peer]:
    """Connect to a broker in another process, which is killed at the end of the block."""
    command = [sys.executable, "-c", BROKER]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:  # noqa: ASYNC220
        try:
            address = await trio.to_thread.run_sync(process.stdout.readline)
            yield await node.connect(address.strip(), pooled=False)
        finally:
            process.kill()


@pytest.mark.slow
async def test_a_killed_broker_keeps_each_confirmed_job_that_is_unfinished(monkeypatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(EXAMPLE.parent), prepend=":")
    jobs, made = [b"%d" % number for number in range(50)], []
    async with zt.open_node(None, cluster="c", node_id="cook", tls=None) as cook:
        cook.handle("job", lambda job: made.append(job.payload))
        async with killed_broker(cook) as broker:
            assert await broker.request_many("put", jobs) == [b"ada"] * len(jobs)
        async with killed_broker(cook) as broker:
            await broker.request("register", b"")
            await until(lambda: len(made) == len(jobs))
    assert sorted(made) == sorted(jobs)


async def test_a_finished_job_leaves_the_file() -> None:
    async with queue_and_workers("cook") as (queue, (cook, broker)):
        cook.handle("job", lambda _: b"")
        await broker.request("put", b"tea")
        assert queue.file.execute("SELECT payload FROM jobs").fetchall() == [(b"tea",)]
        await broker.request("register", b"")
        await finished(queue)
        assert queue.file.execute("SELECT payload FROM jobs").fetchall() == []


async def test_a_batch_keeps_its_order_and_the_limit() -> None:
    jobs = [b"%d" % number for number in range(300)]
    async with queue_and_workers("cook") as (queue, (_, broker)):
        queue.put.__globals__["WAITING_MAX"] = 250
        results = await broker.request_many("put", jobs)
        assert results[:250] == [b"ada"] * 250
        assert {type(result) for result in results[250:]} == {zt.Overloaded}
        assert [queue.head.receive_nowait().payload for _ in range(250)] == jobs[:250]
