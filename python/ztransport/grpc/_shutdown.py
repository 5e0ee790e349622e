"""What a node cannot see of its servicers, and needs to know when it shuts down.

To the node, a call runs for as long as its handler task does. But that task may still wait for an
interceptor, the request or a pool thread, and a servicer's thread may outlive a cancelled task.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from ztransport._core.node import Node
from ztransport._errors import Closed, ShuttingDown

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from ztransport._core.stream import Stream
    from ztransport._ztransport import Message

Result = TypeVar("Result")


class Unstarted:
    """The calls whose servicers have not started. A shutdown fails them as safe to retry.

    Whoever removes a call decides its fate, so it is never both started and refused.
    """

    def __init__(self) -> None:
        self._calls: dict[Message | Stream, bool] = {}

    def __contains__(self, call: Message | Stream) -> bool:
        return call in self._calls

    def add(self, call: Message | Stream) -> None:
        """In the loop: note that a call waits."""
        self._calls[call] = True

    def claim(self, call: Message | Stream) -> bool:
        """From any thread: remove a call, and return whether it was still waiting."""
        return self._calls.pop(call, False)

    async def wait(self, call: Message | Stream, step: Awaitable[Result]) -> Result:
        """Await a step that precedes a call's servicer. Raises if the call is refused meanwhile."""
        self.add(call)
        try:
            result = await step
        finally:
            is_wanted = self.claim(call)
        if not is_wanted:
            raise ShuttingDown("the server closed before the call started").passed_on()
        return result

    def refuse_all(self) -> None:
        """In the loop: fail all waiting calls, which gRPC clients see as ``UNAVAILABLE``."""
        for call in self._calls.copy():
            if self.claim(call):
                Node._refuse(call)


class Orphans:
    """The servicers that still run in a thread after their call has ended. Only the loop uses it.

    Each counts as a handler of its node, so that a drain waits for it.
    """

    def __init__(self) -> None:
        self._nodes: dict[object, tuple[Node, int]] = {}
        self._excused: set[int] = set()

    def add(self, servicer: object, node: Node, thread: int) -> None:
        """Count a servicer until `discard` is called for it."""
        if thread not in self._excused:
            self._nodes[servicer] = node, thread
            _count(node, 1)

    def discard(self, servicer: object) -> None:
        """Note that a servicer has returned."""
        if (found := self._nodes.pop(servicer, None)) is not None:
            _count(found[0], -1)

    def excuse(self, thread: int) -> None:
        """Do not wait for the thread that stops the server, because it may wait for that."""
        self._excused.add(thread)
        for servicer in [each for each, found in self._nodes.items() if found[1] == thread]:
            self.discard(servicer)


def _count(node: Node, change: int) -> None:
    with suppress(Closed):
        node._count_handlers(change)
