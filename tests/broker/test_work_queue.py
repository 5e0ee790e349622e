"""The work queue of `examples/`, in situations that its chapter does not show."""

from __future__ import annotations

import runpy
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport as zt
from ztransport.testing import loopback_cluster

EXAMPLE = Path(__file__).parents[2] / "examples/work_queue.py"


async def test_a_worker_keeps_looking_for_brokers_while_none_is_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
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
    assert deadlines == [None]
