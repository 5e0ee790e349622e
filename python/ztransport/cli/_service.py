"""What the run loop and the monitoring endpoint know of a running server."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable

    import ztransport as zt


class Service:
    """A running server's readiness, metrics and reload. The edge's command extends it."""

    def __init__(self, *nodes: zt.Node) -> None:
        self.nodes = nodes
        """The server's nodes, of which the first is the one that listens."""

    def problems(self) -> list[str]:
        """Return the reasons why the server is not ready; empty if it is."""
        return []

    def snapshot(self) -> list[Any]:
        """In the event loop: return the state from which `collect` builds metrics."""
        return []

    def collect(self, _snapshot: Iterable[Any], /) -> Iterable[Any]:
        """Return Prometheus metrics beyond those of its nodes. A scrape's thread calls this."""
        return ()

    def on_announced(self) -> None:
        """Run once the server has printed its addresses on standard output."""

    async def reload(self) -> None:
        """Reload the TLS files. Invalid ones are logged, and the old content stays in use."""
        for node in self.nodes:
            with suppress(Exception):  # the node has logged the error, or has no TLS
                await node.reload_tls()
