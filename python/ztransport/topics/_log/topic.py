"""A topic's partitions at one broker, and the names that belong to the topic as a whole."""

from collections.abc import Iterable

from ztransport.topics._log.log import Log
from ztransport.topics._log.name import Name


class Topic:
    """A partition exists only once it has been used."""

    def __init__(self, name: bytes, declared: tuple[str, ...], now: float) -> None:
        self.name = name
        self.text = name.decode()
        self.declared = declared
        self.logs: dict[int, Log] = {}
        self.users = 0
        """The number of streams and blocks that keep the topic open."""
        self._used_at = now

    @property
    def size(self) -> int:
        """The bytes that count against the budget."""
        return sum(log.messages.size for log in self.logs.values())

    def add(self, log: Log) -> None:
        self.logs[log.number] = log

    def remove(self, log: Log) -> None:
        del self.logs[log.number]

    def acquire(self) -> None:
        self.users += 1

    def release(self, now: float) -> None:
        self.users -= 1
        self._used_at = now

    def last_use(self) -> float:
        last = self._used_at
        for log in self.logs.values():
            last = max(last, log.messages.stored_at or 0.0)
        return last

    def active_at(self) -> float:
        """Return when a name was last created, or began or ended a stream."""
        return max(log.subscribers.active_at for log in self.logs.values())

    def entries(self, key: str) -> list[Name]:
        """Return a name's entry in each partition that has one."""
        found = (log.subscribers.names.get(key) for log in self.logs.values())
        return [name for name in found if name is not None]

    def is_unused(self) -> bool:
        """Whether the topic has neither users, messages nor subscribers."""
        if self.users or self.size:
            return False
        return all(name.has_unsubscribed for name in self._names())

    def is_needed(self) -> bool:
        """Whether removing the topic would forget a name, an unread message or a loss."""
        for log in self.logs.values():
            if log.subscribers.unread():
                return True
            for name in log.subscribers.names.values():
                has_lost = name.offset < log.messages.end and not name.has_unsubscribed
                if name.is_held or has_lost:
                    return True
        return False

    def _names(self) -> Iterable[Name]:
        for log in self.logs.values():
            yield from log.subscribers.names.values()

    def heirs(self, number: int) -> list[Name]:
        """Return the names with which the new partition ``number`` begins.

        Those are the names that read the whole topic. A plain stream need not say that, so its name
        counts if it has read all partitions from before their number grew.
        """
        whole = {name.key: name for name in self._names() if name.is_whole and name.is_held}
        earlier = [log for log in self.logs.values() if log.siblings <= number]
        return [*({name.key: name for name in _silent_readers(earlier)} | whole).values()]

    def register(self) -> list[Name]:
        """Return the names that further brokers must know. Only partition 0 has them all."""
        first = self.logs.get(0)
        if first is None:
            return []
        names = [name for name in first.subscribers.held() if name.is_whole]
        if all(number in self.logs for number in range(first.siblings)):
            names += _silent_readers([self.logs[number] for number in range(first.siblings)])
        return names


def _silent_readers(logs: list[Log]) -> list[Name]:
    """Return the names that have read all these partitions, without saying what they read."""
    if not logs:
        return []
    readers = [name for name in logs[0].subscribers.held() if name.is_whole is None]
    return [name for name in readers if all(_reads(log, name.key) for log in logs)]


def _reads(log: Log, key: str) -> bool:
    name = log.subscribers.names.get(key)
    return name is not None and name.is_held and name.has_read
