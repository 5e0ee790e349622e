"""Compares the CPU time of several ways to call from this process, on the comparisons' harness."""

from __future__ import annotations

import secrets
from contextlib import nullcontext
from dataclasses import asdict

import anyio
import sniffio
import trio
from anyio.from_thread import start_blocking_portal

from comparisons import windows
from comparisons.contenders import rounds
from comparisons.contenders.protocol import LONG_WINDOW_S, Sample

IN_FLIGHT, ROUNDS, SECONDS = 64, 10, 0.3
LOOPS = {"trio": ("trio",), "asyncio": ("asyncio",), "uvloop": ("asyncio", {"use_uvloop": True})}


def compare(loop: str, open_ways) -> dict[str, list[Sample]]:
    """Return a sample per round for each way. The CPU time of all threads counts.

    ``async with open_ways()`` gives each way's calls, one for each task, by the way's name.
    """
    with (
        start_blocking_portal(*LOOPS[loop]) as portal,
        portal.wrap_async_context_manager(open_ways()) as ways,
    ):
        return rounds.run_scenes(
            [rounds.Scene(list(ways), LONG_WINDOW_S)],
            lambda *_: nullcontext(lambda name, seconds: portal.call(_window, ways[name], seconds)),
            rounds=ROUNDS,
            seconds=SECONDS,
            seed=secrets.randbits(32),
            tell=lambda _: None,
        )


def ratio(samples: list[Sample], base: list[Sample]):
    """Estimate the CPU time per call of ``samples`` divided by that of ``base``."""
    return rounds.ratio(base, samples, rounds.per_cpu_second)


def stored(samples: dict[str, list[Sample]]) -> dict[str, list[dict]]:
    return {name: [asdict(one) for one in found] for name, found in samples.items()}


async def _window(calls, seconds: float) -> Sample:
    # Under Trio, anyio's tasks cost more than half a request each time they resume.
    is_trio = sniffio.current_async_library() == "trio"

    async def run(phase: windows.Phase) -> None:
        async with trio.open_nursery() if is_trio else anyio.create_task_group() as tasks:
            for call in calls:
                tasks.start_soon(windows.repeat, call, phase)

    found = await windows.measure(run, seconds, (), seconds * windows.WARM_UP_SHARE)
    return Sample(found.count, 0, found.seconds, client_cpu_s=found.own_cpu_s)
