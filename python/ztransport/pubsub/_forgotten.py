"""Warns of a held message that stops its partition.

A stream delivers only one flow-control window beyond the first unacknowledged message. `Merge`
warns when many messages are acknowledged after that one. Large messages close the window sooner,
and a healthy pool finishes a few of them out of order, so here the message must also be old.
"""

from __future__ import annotations

from collections import Counter
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Final

import ztransport as zt
from ztransport._backends import base
from ztransport.pubsub._deliveries import Outstanding
from ztransport.pubsub._merge import Merge
from ztransport.pubsub._reader import EARLY_COUNT_MAX, Reader
from ztransport.pubsub._source import node_of

_CHECK_SECONDS: Final = 2.0

_CHECKS: Final = 3
"""How many checks in a row must find a message, before it seems forgotten."""

_WINDOW_SHARE: Final = 1 / 16
"""The share of ``connection_bytes_max`` from which the windows of a subscription may be closed."""


def watching_for_forgotten(merge: Merge, outstanding: Outstanding) -> AbstractContextManager[None]:
    """Check in the background during a ``with`` block, if the subscriber holds messages."""
    if not outstanding.hold:
        return nullcontext()
    return merge.loop.running(partial(_watch, merge, outstanding))


async def _watch(merge: Merge, outstanding: Outstanding) -> None:
    node = node_of(merge.source.server)
    budget = (zt.Limits() if node is None else node._limits).connection_bytes_max
    checks = Counter[tuple[Reader, int]]()
    while True:
        await base.running().sleep(_CHECK_SECONDS)
        suspects = _suspects(outstanding, budget * _WINDOW_SHARE / len(merge.readers))
        checks = Counter({suspect: checks[suspect] + 1 for suspect in suspects})
        for (reader, _), count in checks.items():
            if count >= _CHECKS:
                reader.warn_of_forgotten()


def _suspects(outstanding: Outstanding, bytes_max: float) -> list[tuple[Reader, int]]:
    """Return the reader and the offset of each message that may have closed its window."""
    return [
        (reader, delivery.offset)
        for delivery, reader, cursor in list(outstanding.receipts.values())
        if delivery.offset == cursor.committed
        and cursor is reader.cursor
        and (
            len(cursor.early) >= EARLY_COUNT_MAX
            or len(delivery.payload) + sum(cursor.early.values()) >= bytes_max
        )
    ]
