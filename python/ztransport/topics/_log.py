"""A topic, and the log of each of its partitions."""

from __future__ import annotations

from dataclasses import dataclass, field

from ztransport.topics._messages import Messages, TopicState
from ztransport.topics._store import State
from ztransport.topics._subscribers import Subscribers


@dataclass(eq=False, slots=True)
class Topic(TopicState):
    """A topic with its partitions. A partition exists only once it has been used."""

    logs: dict[int, Log] = field(default_factory=dict)

    def has_name(self, key: str) -> bool:
        return any(key in log.subscribers.names for log in self.logs.values())


class Log(Messages):
    """The messages of one partition, together with their subscribers."""

    topic: Topic
    subscribers: Subscribers

    def state(self) -> State:
        if not self._store.is_durable:  # Only deletions concern a store in memory.
            return {"begin": self.begin}
        return super().state() | self.subscribers.state()
