"""Samples the resident memory of some processes once a second."""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence

from ztransport_bench.host.environment import resident_bytes


class Sampler:
    """A thread that samples until `stop`."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids, self._samples, self._stopped = pids, list[int](), threading.Event()
        self._thread = threading.Thread(target=self._sample, daemon=True)
        self._thread.start()

    def _sample(self) -> None:
        due, is_last = time.monotonic(), False
        while not is_last:
            due += 1
            is_last = self._stopped.wait(due - time.monotonic())
            self._samples.append(sum(map(resident_bytes, self._pids)))

    def stop(self) -> list[int]:
        """Return the bytes at the end of each second, and now."""
        self._stopped.set()
        self._thread.join()
        return self._samples
