"""Detects a gateway's connections that a stale name has led to another name's broker.

In a rolling restart, a broker can get another's former IP address before DNS follows. A pooled peer
looks its name up only when it redials, so it would stay there. The crossing may also be intended,
as in a failover by DNS. So no broker is refused: a crossed name is dialled again from time to time,
and its connections are replaced once it leads elsewhere.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Protocol

import trio

import ztransport as zt
from ztransport import serving
from ztransport._formats import addresses

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

PAUSE_SECONDS_MIN: Final = 1.0
PAUSE_SECONDS_MAX: Final = 30.0
"""The range of the pause between the dials of a crossed name, which doubles."""

_SETTLE_SECONDS: Final = 0.5
"""A peer that was just dialled is in use only after the node has reported it."""

_WARNING: Final = (
    "the name of broker %s has led to %r, and now leads to %r: reconnecting. Messages that were"
    " published meanwhile may wait at the wrong broker: give each broker a certificate for its own"
    " name only"
)

_logger = logging.getLogger("ztransport.gateway")


class Brokers(Protocol):
    """What the check uses of `ztransport.gateway.Brokers`."""

    _node: zt.Node
    _addresses: Sequence[str]
    peers: dict[int, zt.Peer]

    def _stream_peers(self) -> list[tuple[str, zt.Peer]]:
        """Return the connections that carry clients' streams, each with its address."""

    async def _replace(self, stale: Collection[zt.Peer], /) -> None:
        """Stop using these connections, and dial their address again."""


class Names:
    """Follows where the addresses of a gateway's brokers lead."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._numbers = {address: number for number, address in enumerate(brokers._addresses)}
        self._seen: dict[str, set[str | None]] = {address: set() for address in self._numbers}
        """The node ids to which each address has led since it last had a broker of its own."""
        self._epochs: dict[str, tuple[int | None, bytes | None]] = {}
        """By address, the last connection that was asked for its epoch, and the reply."""
        self._changed = trio.Event()

    async def follow(self) -> None:
        """Run until cancelled. IP addresses cannot be stale, and a single name cannot cross."""
        names = [address for address in self._numbers if _is_name(address)]
        if not names or len(self._numbers) < 2:
            return
        with suppress(zt.Closed):  # A test has crashed the gateway.
            async with serving.tasks() as tasks:
                for name in names:
                    tasks.start_soon(self._follow, name)
                await self._keep_observing()

    async def _keep_observing(self) -> None:
        is_settled = False
        while True:
            mains = [(address, self._main(address)) for address in self._numbers]
            for address, peer in (*mains, *self._brokers._stream_peers()):
                if peer is not None and peer.is_up:
                    self._seen.setdefault(address, set()).add(peer.node_id)
            self._forget_former_brokers()
            self._changed.set()
            self._changed = trio.Event()
            with trio.move_on_after(math.inf if is_settled else _SETTLE_SECONDS) as waiting:
                await self._brokers._node.peers_changed()
            is_settled = waiting.cancelled_caught

    def _forget_former_brokers(self) -> None:
        """Forget the former node ids of each address that resolves to a broker of its own.

        Another broker may reuse such an id. Its host name would then always seem to resolve to the
        wrong broker, and a planned move of that name would cut the old broker off before it has
        delivered its backlog.
        """
        for address in self._numbers:
            if (current := self._node_ids(address)) and not self._leads_to_another(address):
                self._seen[address] = current

    async def _follow(self, name: str) -> None:
        pause = PAUSE_SECONDS_MIN
        while True:
            changed = self._changed
            if self._has_moved_to_another(name) or await self._is_duplicate(name):
                await trio.sleep(pause)
                pause = min(2 * pause, PAUSE_SECONDS_MAX)
                with suppress(zt.Error):  # While the name leads nowhere, any broker is better.
                    await self._replace_if_stale(name)
            else:
                pause = PAUSE_SECONDS_MIN
                await changed.wait()

    def _main(self, address: str) -> zt.Peer | None:
        peer = self._brokers.peers.get(self._numbers[address])
        return peer if peer is not None and peer.is_up else None

    def _connections(self, address: str) -> list[zt.Peer]:
        others = [peer for known, peer in self._brokers._stream_peers() if known == address]
        return [peer for peer in (self._main(address), *others) if peer is not None and peer.is_up]

    def _node_ids(self, address: str) -> set[str | None]:
        return {peer.node_id for peer in self._connections(address)}

    def _has_moved_to_another(self, name: str) -> bool:
        """Whether a name has changed its node id, and has one now that another address has had."""
        return len(self._seen[name]) > 1 and self._leads_to_another(name)

    def _leads_to_another(self, name: str) -> bool:
        current = self._node_ids(name)
        return any(current & seen for address, seen in self._seen.items() if address != name)

    async def _is_duplicate(self, name: str) -> bool:
        """Whether another address leads to the same process. Brokers may share a node id."""
        if (own := self._main(name)) is None:
            return False
        for address in self._numbers.keys() - {name}:
            if (other := self._main(address)) is not None and _label(other) == _label(own):
                epoch = await self._cached_epoch(name, own)
                if epoch is not None and epoch == await self._cached_epoch(address, other):
                    return True
        return False

    async def _cached_epoch(self, address: str, peer: zt.Peer) -> bytes | None:
        connection, epoch = self._epochs.get(address, (None, None))
        if connection != peer._connection_id:
            self._epochs[address] = _, epoch = peer._connection_id, await _epoch(peer)
        return epoch

    async def _replace_if_stale(self, name: str) -> None:
        async with await self._brokers._node.connect(name, pooled=False) as fresh:
            found, main = fresh.node_id, self._main(name)
            is_namesake = False
            if main is not None and main.node_id == found:
                epochs = await _epoch(main), await _epoch(fresh)
                is_namesake = None not in epochs and epochs[0] != epochs[1]
        stale = [peer for peer in self._connections(name) if is_namesake or peer.node_id != found]
        if stale:
            _logger.warning(_WARNING, name, stale[0].node_id, found)
            await self._brokers._replace(stale)
            self._seen[name] -= {peer.node_id for peer in stale} - {found}


def _is_name(address: str) -> bool:
    parsed = None if addresses.is_unix(address) else addresses.parse(address)
    return parsed is not None and not addresses.is_ip(parsed.host)


def _label(peer: zt.Peer) -> tuple[str | None, str | None]:
    return peer.node_id, peer.advertised_address


async def _epoch(peer: zt.Peer) -> bytes | None:
    """Return what identifies a broker's process, or `None` if it gives no reply."""
    with suppress(zt.Error):
        return await peer.request("epoch", b"")
    return None
