"""The redial loop of `Node.connect`, groups and gateways. The engine redials pooled peers."""

from __future__ import annotations

import math
import random
from typing import TYPE_CHECKING, Final, TypeVar

from ztransport._errors import Closed, Error
from ztransport.config import Limits

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

Dialled = TypeVar("Dialled")

DEFAULT_CAP_SECONDS: Final = 1.0
"""The longest pause with the default limits. It is shorter than that of a pooled peer, because
nothing cuts it short when a call needs the connection.
"""


class Backoff:
    """The pauses between the dials of one address. They double up to a cap, with jitter."""

    def __init__(
        self, limits: Limits, now: Callable[[], float], default_cap: float = DEFAULT_CAP_SECONDS
    ) -> None:
        base_ms, cap_ms = limits.redial_base_ms, limits.redial_cap_ms
        is_default = (base_ms, cap_ms) == (Limits.redial_base_ms, Limits.redial_cap_ms)
        self._cap = default_cap if is_default else cap_ms / 1_000
        self._bound = self._base = min(base_ms / 1_000, self._cap)
        self._now = now

    def reset(self) -> None:
        """Start again with the shortest pause."""
        self._bound = self._base

    def next(self) -> float:
        """Return the next pause in seconds."""
        bound, self._bound = self._bound, min(2 * self._bound, self._cap)
        # Jitter, so that the many clients of a restarting peer do not all redial at once.
        return random.uniform(bound / 2, bound)  # noqa: S311

    async def retry(
        self,
        dial: Callable[[], Awaitable[Dialled]],
        failed: Callable[[Error, float], None],
        sleep: Callable[[float], Awaitable[object]],
        seconds: float = math.inf,
    ) -> Dialled:
        """Call ``dial`` until it returns, or raises `Closed`, or fails after ``seconds``.

        ``failed`` gets every other error and the pause that follows it. It raises to give up.
        """
        end = self._now() + seconds
        while True:
            try:
                return await dial()
            except Error as error:
                left = end - self._now()
                if left <= 0 or isinstance(error, Closed):
                    raise
                failed(error, pause := min(left, self.next()))
            await sleep(pause)
