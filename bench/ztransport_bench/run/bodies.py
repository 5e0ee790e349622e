"""A body for each message, in a file that the load generator reads before a window."""

from __future__ import annotations

import math
import pickle
import sys
from pathlib import Path

from ztransport_bench.host.processes import HandlerError, Role
from ztransport_bench.plan import payloads
from ztransport_bench.plan.payloads import Bodies
from ztransport_bench.run import body_maker
from ztransport_bench.run.driver import Asked, Result

__all__ = ["SAMPLES", "Supply"]

SAMPLES = 6
"""Bodies for checking the handler before a run. They have the first numbers."""
CLOSED_MARGIN, COUNT_MIN = 2.0, 64
"""A closed loop gets so many times the bodies of its last window. It ends when they run out."""
POISSON_DEVIATIONS = 8


class Supply:
    """The bodies of one load generator. Its methods raise BenchError, and OSError.

    Of several generators each takes every `step`th number from `first`, so that none repeats.
    """

    def __init__(self, bodies: Bodies, folder: Path, first: int = 0, step: int = 1) -> None:
        self._bodies, self._file = bodies, folder / "bodies"
        self._next, self._step = first, step
        self._rates: dict[str, float] = {}
        self._maker: Role | None = None
        if bodies.function is None:
            self._file.write_bytes(payloads.packed(bodies.files))
            return
        (job := folder / "body-maker").write_bytes(pickle.dumps(bodies.function))
        command = [sys.executable, "-m", body_maker.__name__, str(job)]
        self._maker = Role(bodies.function.title, command, folder / "body-maker.log")

    def samples(self) -> tuple[list[bytes], str]:
        """The first bodies, and a hash of the code that made them."""
        if self._maker is None:
            return list(self._bodies.files[:SAMPLES]), ""
        code = self._make(SAMPLES, with_hash=True)
        return payloads.unpacked(self._file.read_bytes()), code

    def prepare(self, asked: Asked) -> dict[str, object]:
        """Provide the bodies of a window; return what tells the generator of them."""
        if self._maker is None:
            return {"bodies_file": str(self._file), "bodies_repeat_from": self._next}
        seconds = asked.seconds + asked.warm_up_s
        if asked.rate is None:
            count = CLOSED_MARGIN * self._rates.get(asked.variant.name, 0) * seconds
            count += 4 * asked.work.in_flight
        else:
            count = asked.rate * seconds + POISSON_DEVIATIONS * math.sqrt(asked.rate * seconds)
        self._make(COUNT_MIN + math.ceil(count))
        return {"bodies_file": str(self._file)}

    def note(self, asked: Asked, result: Result) -> None:
        """Take note of how many bodies a window has used."""
        if self._maker is None:
            self._next += result["sent"]
        elif asked.rate is None:
            self._rates[asked.variant.name] = result["sent"] / result["seconds"]

    def _make(self, count: int, *, with_hash: bool = False) -> str:
        assert self._maker is not None  # there is a function
        numbers = [self._next, self._next + count * self._step, self._step]
        answer = self._maker.ask({"numbers": numbers, "file": str(self._file), "hash": with_hash})
        if "error" in answer:
            raise HandlerError(answer["error"])
        self._next += answer["count"] * self._step
        return str(answer["code"])

    def close(self) -> None:
        """End the process of the function."""
        if self._maker is not None:
            self._maker.close()
