"""The undocumented members of nodes and streams that the servers of topics depend on."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import ztransport as zt
from ztransport.serving import _require_trio as require_trio

__all__ = ["add_metrics", "limit_drain", "permit_lazy_acknowledgements", "require_trio"]


def add_metrics(
    node: zt.Node, samples: Callable[[], Iterable[tuple[str, tuple[str, ...], float] | None]]
) -> None:
    """Have `ztransport.metrics` report a server's gauges and counters with those of its node.

    Where ``samples`` yields `None`, the event loop may serve others before it goes on.
    """
    node._server_samples = samples


def limit_drain(node: zt.Node, seconds: float) -> None:
    """Replace the ``drain_timeout`` of an open node."""
    node._drain_timeout = seconds


def permit_lazy_acknowledgements(stream: zt.Stream, messages: int, size: int) -> None:
    """Let a subscriber delay its acknowledgements if a queue with these bounds has space for that.

    Bounds of 0 withdraw the permission.
    """
    stream._permit_lazy(messages, size)
