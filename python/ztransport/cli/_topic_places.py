"""The value of ``ztransport topics --at``, which selects a place in each partition."""

from __future__ import annotations

import re
import time
from dataclasses import dataclass
from datetime import datetime
from typing import Final, TypeAlias

from ztransport._broker import wire
from ztransport.cli._topic_admin import Metadata, Row
from ztransport.cli._values import SECONDS, Kind

_OFFSET: Final = re.compile(r"([0-9]{1,9}):(0|[1-9][0-9]{0,17})")
"""An offset has no leading zero, so that a time of day such as 1:05 is refused."""

_DATE: Final = re.compile(r"[0-9]{4}-[0-9]{2}-")

_FORMS: Final = (
    "earliest, latest, a time such as 2027-01-09T18:00Z, an age such as 10m, PARTITION:OFFSET or"
    " @NAME"
)


@dataclass(frozen=True)
class AtEdge:
    """The oldest message or the end of each partition."""

    edge: bytes

    def in_partition(self, _row: Row) -> Metadata:
        return {"time": self.edge}


@dataclass(frozen=True)
class AtTime:
    """The first message that each partition has stored since a Unix time."""

    seconds: float

    def in_partition(self, _row: Row) -> Metadata:
        return {"time": b"%.6f" % self.seconds}


@dataclass(frozen=True)
class AtOffset:
    """One message of one partition."""

    partition: int
    offset: int

    def in_partition(self, row: Row) -> Metadata | None:
        if row["partition"] != self.partition or not row["is_routed"]:
            return None
        return {"offset": b"%d" % self.offset}


@dataclass(frozen=True)
class AtName:
    """The next message of a subscriber, in each partition that it reads."""

    name: str

    def in_partition(self, row: Row) -> Metadata | None:
        for entry in row["subscribers"]:
            if entry["name"] == self.name:
                return {"offset": b"%d" % max(entry["offset"], row["begin"])}
        return None


Place: TypeAlias = AtEdge | AtTime | AtOffset | AtName

EARLIEST: Final = AtEdge(wire.EARLIEST)
LATEST: Final = AtEdge(wire.LATEST)


def _parse(text: str) -> Place:
    if text == "earliest":
        return EARLIEST
    if text == "latest":
        return LATEST
    if text.startswith("@") and text != "@":
        return AtName(text[1:])
    if found := _OFFSET.fullmatch(text):
        return AtOffset(int(found[1]), int(found[2]))
    seconds = _time(text) if _DATE.match(text) else time.time() - _age(text)
    return AtTime(max(0.0, seconds))


def _time(text: str) -> float:
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError(f"must be {_FORMS}, not {text!r}") from None
    if moment.tzinfo is None:
        raise ValueError("needs a time with a zone, such as 2027-01-09T18:00Z or …T19:00+01:00")
    return moment.timestamp()


def _age(text: str) -> float:
    mistake = ValueError(f"must be {_FORMS}, not {text!r}")
    if not text[-1].isalpha():  # A bare number could also be an offset or a Unix time.
        raise mistake
    try:
        return float(SECONDS.parse(text))
    except ValueError:
        raise mistake from None


PLACE: Final = Kind("PLACE", _parse)
