"""Supplies per-message bodies, in a file that the load generator reads before each measurement."""

from __future__ import annotations

import math
import os
import pickle
import random
from pathlib import Path
from typing import Any

from ztransport_bench.host.errors import HandlerError
from ztransport_bench.host.processes import ANSWER_S_MAX, Role, python_command
from ztransport_bench.plan import payloads
from ztransport_bench.plan.payloads import Bodies
from ztransport_bench.servers import body_maker
from ztransport_bench.testbed.load_generator import Asked, Result

__all__ = ["SAMPLES", "SURVEYED", "Supply"]

SAMPLES = 6
"""The number of bodies used for the trial run of the user's handler. They get the first message
numbers.
"""
SURVEYED = 4_000
"""The mean size, which bounds the messages in flight, comes from the bodies up to this number, or
from as many as `SURVEY_S` allows. The measurements get the later numbers.
"""
SURVEY_S = 2.0
CLOSED_MARGIN = 2.0
"""A closed-loop measurement gets this many times the message bodies that the previous one used,
plus `COUNT_MIN`. It ends early if they run out.
"""
COUNT_MIN = 64
POISSON_DEVIATIONS = 8
"""An open loop gets its expected number of bodies, plus this many standard deviations."""


class Supply:
    """Supplies the bodies of one load generator. Its methods raise BenchError and OSError.

    With several generators, each uses every `step`th message number from `first`, so none repeats.
    """

    def __init__(self, bodies: Bodies, folder: Path, first: int = 0, step: int = 1) -> None:
        self._bodies = bodies
        self.file = folder / "bodies"
        self._next_number = first
        self._step = step
        self._cycle_start = 0
        """Where in the cycle of files the latest measurement began."""
        self._written_count = 0
        """How many bodies the payload function made for the latest measurement."""
        self._rates: dict[str, float] = {}
        self._maker: Role | None = None
        if bodies.function is None:
            # In the order of their names, similar files would all fall into one variant's window.
            shuffled = random.Random(0).sample(bodies.files, len(bodies.files))
            self.file.write_bytes(payloads.packed(shuffled))
            return
        job = folder / "body-maker"
        job.write_bytes(pickle.dumps(bodies.function))
        command = python_command(body_maker.__name__, str(job))
        self._maker = Role(bodies.function.title, command, folder / "body-maker.log")

    def samples(self) -> tuple[list[bytes], str]:
        """Return the first few message bodies, and a hash of the user's code that made them."""
        if self._maker is None:
            return list(self._bodies.files[:SAMPLES]), ""
        code = self._request_bodies(SAMPLES, hash=True)["code"]
        return payloads.unpacked(self.file.read_bytes()), code

    def mean_bytes(self) -> int:
        """Estimate the mean size of a payload function's bodies."""
        count = SURVEYED - self._next_number
        survey = self._request_bodies(count, seconds=SURVEY_S, file=os.devnull)
        return int(survey["bytes"] // survey["count"])

    def options(self, spec: Asked) -> dict[str, object]:
        """Return the load generator's options that name the next measurement's bodies."""
        if not spec.repeats_bodies:
            self._cycle_start = self._next_number
        options: dict[str, object] = {"bodies_file": str(self.file)}
        if self._maker is None:
            options["bodies_repeat_from"] = self._cycle_start
        return options

    def make(self, spec: Asked) -> float:
        """Write a payload function's bodies for one measurement.

        The bodies must fit in memory, so there may be too few. Returns the share of an open loop's
        length that they last for. A closed loop gets 1.0, because it ends when they run out.
        """
        seconds = spec.seconds + spec.warm_up_s
        if spec.rate is None:
            previous_rate = self._rates.get(spec.variant.name, 0)
            needed = CLOSED_MARGIN * previous_rate * seconds + 4 * spec.work.in_flight
        else:
            needed = _bodies_for_sends(spec.rate * seconds)
        if not spec.repeats_bodies:
            seconds_max = ANSWER_S_MAX * max(1.0, seconds)
            reply = self._request_bodies(COUNT_MIN + math.ceil(needed), seconds_max)
            self._written_count = reply["count"]
        if spec.rate is None or self._written_count >= needed:
            return 1.0
        return _sends_for_bodies(self._written_count) / (spec.rate * seconds)

    def note(self, spec: Asked, result: Result) -> None:
        """Note how many bodies a measurement sent.

        The next one continues the cycle of files from there, or gets a fitting number of new
        bodies.
        """
        if self._maker is None:
            self._next_number = self._cycle_start + result["sent"]
        elif spec.rate is None:
            self._rates[spec.variant.name] = result["sent"] / result["seconds"]

    def _request_bodies(
        self, count: int, seconds_max: float = ANSWER_S_MAX, **options: object
    ) -> Any:
        """Have the next `count` bodies written, and return the reply of `body_maker`."""
        assert self._maker is not None  # only called if there is a payload function
        numbers = [self._next_number, self._next_number + count * self._step, self._step]
        self._maker.tell({"numbers": numbers, "file": str(self.file), **options})
        reply = self._maker.answer(seconds_max)
        if "error" in reply:
            raise HandlerError(reply["error"])
        self._next_number += reply["count"] * self._step
        return reply

    def close(self) -> None:
        """Terminate the process that runs the payload function."""
        if self._maker is not None:
            self._maker.close()


def _bodies_for_sends(expected_sends: float) -> float:
    """Return how many bodies an open loop needs, so that chance does not use them up.

    Its sends are a Poisson process: their number's standard deviation is the root of its mean.
    """
    return expected_sends + POISSON_DEVIATIONS * math.sqrt(expected_sends)


def _sends_for_bodies(body_count: int) -> float:
    """Return the expected sends that so many bodies suffice for: `_bodies_for_sends` inverted.

    That formula is a quadratic in the root of the sends, solved by completing the square.
    """
    half_deviations = POISSON_DEVIATIONS / 2
    return (math.sqrt(body_count + half_deviations**2) - half_deviations) ** 2
