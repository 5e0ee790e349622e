"""Explains to an operator why a topic is full, or will be."""

import shlex
from collections import Counter
from collections.abc import Iterable
from typing import Final

from ztransport._base.words import counted
from ztransport.topics._log.log import Log

LIVE: Final = "if only views read it, give the broker --live with a pattern for it"

_NO_SPACE: Final = "the message exceeds the space that is left: raise the broker's limits"


def backlog_cause(topic: str, logs: Iterable[Log]) -> str:
    """Name the subscriber that is furthest behind, and the command that ends the wait for it."""
    lags = Counter[str]()
    unread = 0
    for log in logs:
        offsets: dict[str, int] = {}
        for offset, name in log.subscribers.needs():
            offsets[name.key] = min(offset, offsets.get(name.key, offset))
        for key, offset in offsets.items():
            lags[key] += log.messages.next - offset
        unread += log.subscribers.unread()
    slowest, lag = max(lags.items(), key=lambda item: item[1], default=("", 0))
    command = f"ztransport topics ADDRESS {shlex.quote(topic)}"
    waiting = counted(max(lag, unread), "message waits", "messages wait")
    if unread > lag:
        return f"{waiting} for a first subscriber; `{command} --drop-unread` drops them; {LIVE}"
    if not lag:
        return _NO_SPACE
    remedy = f"if it is retired, run `{command} --forget {shlex.quote(slowest)}`"
    return f"{waiting} for {slowest!r}; {remedy}"
