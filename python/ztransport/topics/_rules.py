"""The limits that all partitions of a broker share."""

import time
from collections.abc import Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase


@dataclass(frozen=True, slots=True)
class Rules:
    """The arguments of `Topics`. A limit that is unset is infinite."""

    partitions: int
    topics_max: int
    bytes_max: int
    queue_messages_max: float
    queue_bytes_max: float
    subscriptions_max: int
    retention: float
    declared: Mapping[bytes, tuple[str, ...]]
    live: tuple[str, ...]

    def is_live(self, topic: str) -> bool:
        """Whether a topic keeps nothing for a first subscriber."""
        return any(fnmatchcase(topic, pattern) for pattern in self.live)


def next_search(partitions: int) -> float:
    """Return when a full broker may search its partitions again, instead of for each refusal."""
    return time.monotonic() + max(0, partitions - 32) * 100e-6
