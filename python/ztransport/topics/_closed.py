"""What a broker remembers in memory of the topics that are not open."""

from typing import Final, NamedTuple

from ztransport.topics._log.topic import Topic
from ztransport.topics._records import Totals

_PARTITION_BYTES: Final = 1 << 10  # What a closed partition costs besides its messages.


class _Departure(NamedTuple):
    topic: Topic
    serial: int


class Closed:
    """The sums of all closed topics, and the topics that the store has yet to close or remove."""

    def __init__(self, count: int, totals: Totals, overhead: int) -> None:
        self.count = count
        self.totals = totals
        self._overhead = overhead
        self._departures: dict[bytes, _Departure] = {}

    @property
    def size(self) -> int:
        """The bytes that count against the budget."""
        totals = self.totals
        fixed = _PARTITION_BYTES * totals.partitions
        return totals.payload_bytes + self._overhead * totals.messages + fixed

    @property
    def departing_count(self) -> int:
        return len(self._departures)

    def departing_names(self) -> list[bytes]:
        return [*self._departures]

    def departing(self, name: bytes) -> Topic | None:
        """Return a topic whose stored state is outdated. A removed one has no partitions."""
        departure = self._departures.get(name)
        return None if departure is None else departure.topic

    def add(self, topic: Topic, serial: int) -> None:
        """Take a topic that the commit with this serial number will close or remove."""
        self._departures[topic.name] = _Departure(topic, serial)
        self._count(topic, 1)

    def take_out(self, topic: Topic) -> None:
        """Stop counting a topic that is opened again, and has not changed yet."""
        self._departures.pop(topic.name, None)
        self._count(topic, -1)

    def _count(self, topic: Topic, sign: int) -> None:
        if topic.logs:
            self.count += sign
        for log in topic.logs.values():
            pairs = zip(self.totals, log.totals(), strict=True)
            self.totals = Totals(*[total + sign * part for total, part in pairs])

    def release_stored(self, serial: int) -> None:
        """Free the topics that the commits up to this serial number have stored."""
        for name, departure in [*self._departures.items()]:
            if departure.serial <= serial:
                del self._departures[name]
