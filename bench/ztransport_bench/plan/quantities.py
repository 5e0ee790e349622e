"""Parses counts, sizes, rates and durations with units. Invalid input raises BenchError."""

from __future__ import annotations

import re
from collections.abc import Mapping
from fractions import Fraction

from ztransport_bench.host.errors import BenchError

__all__ = ["count", "rate", "seconds", "size"]

COUNTS = {"": 1, "k": 10**3, "m": 10**6}
SIZES = {
    **dict.fromkeys(("", "b", "byte", "bytes"), 1),
    **{f"{one}{end}": 1024**n for n, one in enumerate("kmg", 1) for end in ("", "i", "ib")},
    **{f"{one}b": 1000**n for n, one in enumerate("kmg", 1)},
}
"""Bytes per size suffix. A bare k or M is binary, as in dd, fio and nginx."""
TIMES = {
    "ns": Fraction(1, 10**9),
    **dict.fromkeys(("us", "usec", "\N{GREEK SMALL LETTER MU}s"), Fraction(1, 10**6)),
    **dict.fromkeys(("ms", "msec"), Fraction(1, 10**3)),
    **dict.fromkeys(("", "s", "sec"), Fraction(1)),
    **dict.fromkeys(("m", "min"), Fraction(60)),
    "h": Fraction(3600),
}
PER_SECOND = re.compile(r"\s*(?:(?:msgs?|messages|req|requests)?\s*/\s*s(?:ec)?|[rq]ps)$")
QUANTITY = re.compile(r"\+?((?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:e[+-]?[0-9]{1,2})?)\s*(\w*)")
GROUPED = re.compile(r"[1-9][0-9]{0,2}(?:(?:[,'\s][0-9]{3})+|(?:\.[0-9]{3}){2,})(?![0-9,])")
AMBIGUOUS = re.compile(r"[1-9][0-9]{0,2}\.[0-9]{3}")
CHARACTERS_MAX = 40


def count(flag: str, given: object, low: int, high: int) -> int:
    """Parse an integer within bounds, such as 1000, 1,000 or 1k."""
    value = _amount(flag, given, _text(given), COUNTS)
    if value is None or value.denominator != 1 or not low <= value <= high:
        raise BenchError(f"{flag} {given}: give a number from {low:,} to {high:,}")
    return int(value)


def size(flag: str, given: object) -> int:
    """Parse a size in bytes, such as 4096, 4k, 4KiB, or 4kB for 4,000."""
    value = _amount(flag, given, _text(given), SIZES)
    if value is None or value.denominator != 1:
        raise BenchError(f"{flag} is a whole number of bytes, not {given}: write 128, 4k or 1MiB")
    return int(value)


def rate(flag: str, given: object, high: float) -> float:
    """Parse a positive rate in messages per second, such as 20000, 20,000 or 20k/s."""
    value = _amount(flag, given, PER_SECOND.sub("", _text(given)), COUNTS)
    if value is None or not 0 < value <= high:
        raise BenchError(
            f"{flag} {given}: give messages per second, above 0 and at most {high:,.0f}, "
            "such as 20000, 20k or 2.5"
        )
    return float(value)


def seconds(flag: str, given: object) -> float:
    """Parse a duration into seconds, such as 2, 0.5s, 20ms or 500us."""
    if (value := _quantity(_text(given), TIMES)) is None:
        raise BenchError(f"{flag} is a number of seconds, not {given}: write 5s, 250ms or 500us")
    return float(value)


def _text(given: object) -> str:
    return str(given).strip().casefold().replace("_", "")


def _amount(flag: str, given: object, text: str, units: Mapping[str, int]) -> Fraction | None:
    """Parse a quantity, rejecting forms like 20.000 whose point could separate thousands."""
    if isinstance(given, str) and AMBIGUOUS.fullmatch(text):
        small, large = f"{float(text):g}", text.replace(".", "")
        exact = small if float(text).is_integer() else f"{text}0"
        raise BenchError(f"{flag} {given} can mean {small} or {large}: write {exact} or {large}")
    return _quantity(text, units)


def _quantity(text: str, units: Mapping[str, int | Fraction]) -> Fraction | None:
    if grouped := GROUPED.match(text):
        text = re.sub(r"\D", "", grouped[0]) + text[grouped.end() :]
    found = QUANTITY.fullmatch(text) if len(text) <= CHARACTERS_MAX else None
    return Fraction(found[1]) * units[found[2]] if found and found[2] in units else None
