"""The view of a peer that `Group.peer_for` returns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Self, cast

from ztransport._core.peer import Peer
from ztransport._ztransport import Choice

if TYPE_CHECKING:
    from ztransport._group.rerouting import Rerouter


class ChosenPeer(Choice):
    """A proxy for a peer, which also carries the key that has chosen it.

    Many keys share a peer, and a handler may await something between `Group.peer_for` and
    `Message.forward`. So the key cannot be stored on the peer itself.
    """

    __slots__ = ("__weakref__",)

    @property  # type: ignore[misc]
    def __class__(self) -> type[Peer]:  # type: ignore[override]
        """Let `isinstance` take the proxy for a peer, as it does for `weakref.proxy`."""
        return Peer

    def __getattr__(self, name: str) -> Any:
        if (peer := self._peer) is not None:
            return getattr(peer, name)
        if not hasattr(Peer, name):
            raise AttributeError(f"'Peer' object has no attribute {name!r}")
        raise self._rerouter.pool.disconnected_error()

    async def __aenter__(self) -> Self:
        await self.__getattr__("__aenter__")()
        return self

    async def __aexit__(self, *exit_details: object) -> None:
        await self.__getattr__("__aexit__")(*exit_details)

    def __eq__(self, other: object) -> bool:
        return unwrapped(self) is unwrapped(other)

    def __hash__(self) -> int:
        return object.__hash__(unwrapped(self))

    def __repr__(self) -> str:
        if self._peer is None:
            return f"<Peer of the group {self._rerouter.pool.name}, not connected>"
        return repr(self._peer)


def chosen_peer(rerouter: Rerouter, key_hash: int, peer: Peer | None) -> Peer:
    """Return a view of a key's peer, which is `None` while the group has no connection."""
    pool = rerouter.pool
    return cast("Peer", ChosenPeer(pool.node, pool.number, key_hash, peer, rerouter))


def unwrapped(peer: object) -> Any:
    """Return the peer behind a view. Anything else, and a view without a peer, stays as it is."""
    if type(peer) is ChosenPeer and peer._peer is not None:
        return peer._peer
    return peer
