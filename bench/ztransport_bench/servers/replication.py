"""The built-in brokers' replication: the steady state of Raft, without elections or a disk."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

import trio

import ztransport as zt

STREAM = "replicate"
CONNECT_S_MAX = 60.0
LAG_MAX = 64
"""The most replies by which a follower may lag. Without a bound, a full core would put off that
follower's work until the window has ended, and the leader's memory would grow.
"""


async def follow(stream: zt.Stream) -> None:
    """Acknowledge each batch of the leader's copies."""
    stored = 0
    async for batch in stream.batches(hold=True):
        stored += len(batch)
        stream.acknowledge(stored)


def committed_count(stored: Sequence[int]) -> int:
    """Return how many messages may have their reply, given how many each follower has stored."""
    ranked = sorted(stored)
    # The leader has every message, so half of the followers, rounded up, complete a majority.
    return min(ranked[len(ranked) // 2], ranked[0] + LAG_MAX)


@dataclass(slots=True)
class _Follower:
    stored: int = 0
    unsent: list[bytes] = field(default_factory=list)


class Leader:
    """Copies each message to all followers, and echoes it once a majority has stored it."""

    def __init__(self) -> None:
        self._followers: list[_Follower] = []
        self._uncommitted = deque[tuple[zt.Reply, bytes]]()
        self._replied = 0
        self._idle_feeds = trio.lowlevel.ParkingLot()

    def append(self, message: zt.Message) -> None:
        """Handle a client's request."""
        payload = message.payload
        self._uncommitted.append((message.defer(), payload))
        for follower in self._followers:
            follower.unsent.append(payload)
        self._idle_feeds.unpark_all()

    async def feed(self, node: zt.Node, address: str, task_status: trio.TaskStatus[None]) -> None:
        """Add a follower, and send it the copies for ever. Raises zt.Error if it is lost."""
        follower = _Follower()
        self._followers.append(follower)

        def note_stored(stored: int) -> None:
            follower.stored = stored
            self._reply_to_committed()

        peer = await node.connect(address, wait=CONNECT_S_MAX)
        async with peer.open_stream(STREAM, b"", timeout=CONNECT_S_MAX) as stream:
            with stream.on_acknowledged(note_stored):
                task_status.started()
                while True:
                    if not follower.unsent:
                        await self._idle_feeds.park()
                    batch = follower.unsent
                    follower.unsent = []
                    await stream.send_many(batch)

    def _reply_to_committed(self) -> None:
        count = committed_count([follower.stored for follower in self._followers])
        while self._replied < count:
            reply, payload = self._uncommitted.popleft()
            reply.send(payload)
            self._replied += 1
