"""Measures the compared transports that have a blocking API."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any

from comparisons.contenders import protocol
from comparisons.contenders.protocol import EVERY_WORK, Config, Sample
from comparisons.windows import Phase

SENDS_PER_BURST = 512


def measure_calls(config: Config, call: Callable[[], object], calls_each: int = 1) -> Sample:
    """Measure a closed loop of sequential calls, each counting as `calls_each` messages."""

    async def run(phase: Phase) -> None:
        clock, record, end = time.perf_counter_ns, phase.latencies_ns.append, phase.end_ns
        begin = clock()
        while begin < end:
            call()
            done = clock()
            record(done - begin)
            begin = done

    return finish(protocol.measure_calls(config, run, calls_each))


def measure_bursts(
    config: Config, send: Callable[[], object], settle: Callable[[], object]
) -> Sample:
    """Measure bursts of sends, each followed by `settle`, which returns once they have arrived.

    Unlike `measure_one_way` it does not poll, so the client's CPU time is that of sending.
    """

    def burst() -> None:
        for _ in range(SENDS_PER_BURST):
            send()
        settle()

    return measure_calls(config, burst, SENDS_PER_BURST)


def measure_pipelined(
    config: Config, ask: Callable[[], Any], answer: Callable[[Any], object]
) -> Sample:
    """Measure calls pipelined by one thread: `ask` sends one, `answer` awaits its reply."""
    callers = EVERY_WORK[config.work].callers

    async def run(phase: Phase) -> None:
        clock, record, end = time.perf_counter_ns, phase.latencies_ns.append, phase.end_ns
        pending = deque((clock(), ask()) for _ in range(callers))
        while pending:
            begin, call = pending.popleft()
            answer(call)
            done = clock()
            record(done - begin)
            if done < end:
                pending.append((done, ask()))

    return finish(protocol.measure_calls(config, run))


def measure_one_way(
    config: Config, send: Callable[[bytes], object], count: Callable[[], bytes]
) -> Sample:
    """Measure one-way sends. `count` fetches the number that the server has received."""
    work = EVERY_WORK[config.work]
    payload = bytes(work.payload_bytes)

    async def run(phase: Phase) -> None:
        while time.perf_counter_ns() < phase.end_ns:
            for _ in range(work.sends_per_look):
                send(payload)
            phase.sent += work.sends_per_look

    async def received() -> bytes:
        return count()

    return finish(protocol.measure_one_way(config, run, received))


def finish(measuring: Coroutine[Any, Any, Sample]) -> Sample:
    """Run a coroutine that never suspends."""
    try:
        measuring.send(None)
    except StopIteration as stop:
        sample: Sample = stop.value
        return sample
    raise AssertionError("a blocking contender has suspended")
