"""Copies the names that read a whole topic from the first broker to the others.

Partition 0 is the *register* of those names. A further broker that lacks one, because it was added
or unreachable, would delete messages that the name still needs. Each further broker stores a *mark*
of its last complete copy, so a later one has only the newer names. The gateway only carries marks
and pages between the brokers, and reads neither.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from typing import Final

import trio

import ztransport as zt
from ztransport._broker import wire
from ztransport.topics import partition_of

_RETRY_SECONDS: Final = 0.5

_WAIT_SECONDS: Final = 0.25
"""How long a subscription with a start waits for a copy, which spares its client a retry."""

_logger = logging.getLogger("ztransport.gateway")


class Register:
    """Tracks which of a gateway's brokers have the first one's names."""

    def __init__(self, peers: Mapping[int, zt.Peer], count: int, partitions: int) -> None:
        self._peers = peers
        self._count = count
        self._partitions = partitions
        self._settled: dict[int, int | None] = {}
        """By broker, the connection on which it has got the names, or has shown that it cannot."""
        self._locks: defaultdict[int, trio.Lock] = defaultdict(trio.Lock)
        self._changed = trio.lowlevel.ParkingLot()

    def is_unsettled(self, metadata: Mapping[str, bytes]) -> bool:
        """Whether the broker of a stream is connected, and has yet to get the names."""
        number = partition_of(metadata, self._partitions) % self._count
        connection = self._connection(number)
        return number > 0 and connection is not None and self._settled.get(number) != connection

    async def wait_briefly(self, metadata: Mapping[str, bytes]) -> None:
        """Wait until the broker of a stream has the names, or `_WAIT_SECONDS` have passed."""
        with trio.move_on_after(_WAIT_SECONDS):
            while self.is_unsettled(metadata):
                await self._changed.park()

    async def settle(self, number: int, *, must_copy: bool) -> None:
        """Copy the names to a broker. Call this again whenever any broker's connection changes."""
        if not 0 < number < self._partitions:
            return
        async with self._locks[number]:
            while (connection := self._connection(number)) is not None:
                if not must_copy or await self._try_copy(number):
                    self._settled[number] = connection
                    self._changed.unpark_all()
                    return
                if self._connection(0) is None:
                    return
                await trio.sleep(_RETRY_SECONDS)

    def _connection(self, number: int) -> int | None:
        peer = self._peers.get(number)
        return peer._connection_id if peer is not None and peer.is_up else None

    async def _try_copy(self, number: int) -> bool:
        """Return whether the copy is done, or cannot be made with these brokers."""
        try:
            await self._copy(number)
        except zt.NoHandler:  # One of the two is of 0.17.0. Its upgrade brings a new connection.
            return True
        except (zt.NotAuthorized, zt.Rejected) as error:
            _logger.warning(
                "cannot copy the subscribers' names to the broker number %d, so it may delete"
                " messages before a subscriber first reaches it: %s",
                number,
                error,
            )
            return True
        except zt.Error:
            return False
        return True

    async def _copy(self, number: int) -> None:
        layout = {"partition": b"%d" % number, "brokers": b"%d" % self._count}
        async with self._open(number, wire.Verb.INTRODUCE, layout) as further:
            mark = await anext(further, None)
            if mark is None:
                raise zt.ShuttingDown("the broker has sent no mark")
            async with self._open(0, wire.Verb.REGISTER, {wire.AFTER_KEY: mark}) as first:
                async for page in first:
                    await further.send(page)
            further.finish()
            async for _ in further:  # The broker ends the stream once the names are on its disk.
                pass

    def _open(self, number: int, verb: wire.Verb, metadata: dict[str, bytes]) -> zt.Stream:
        if self._connection(number) is None:  # The stream would wait for the broker's return.
            raise zt.ConnectionLost("the broker is unreachable")
        own = {wire.VERB_KEY: verb.encode(), wire.GATEWAY_KEY: b"%d" % self._partitions}
        return self._peers[number].open_stream(wire.LISTING, b"", metadata=metadata | own)
