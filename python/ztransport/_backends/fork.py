"""Cleans up after a fork: the child must neither use its parent's nodes nor keep them open."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING
from weakref import WeakSet

from ztransport._ztransport import Engine

if TYPE_CHECKING:
    import socket

    from ztransport._backends.base import Loop

loops: WeakSet[Loop] = WeakSet()
sockets: WeakSet[socket.socket] = WeakSet()
"""The Python sockets that a forked child must close, in addition to those of the engines."""


def _in_child() -> None:
    # Make the inherited engines unusable: parent and child must not share sequence numbers and TLS
    # nonces.
    Engine.forked()
    # Iterate over a copy instead of using `pop`: at the fork, another thread may have been in the
    # middle of removing a dead entry.
    for loop in list(loops):
        if (engine := getattr(loop, "engine", None)) is None:
            continue  # The loop has stopped, and awaits garbage collection.
        for descriptor in engine.sockets():
            # Overwrite the descriptor instead of closing it: the engine closes that number when it
            # is collected.
            os.dup2(engine.fileno(), descriptor, inheritable=False)
    for each in list(sockets):
        each.close()
    loops.clear()
    sockets.clear()


os.register_at_fork(after_in_child=_in_child)
