"""The value types of settings. Parsers raise `ValueError` with the expected form."""

from __future__ import annotations

from dataclasses import dataclass
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Final, TypeVar

from ztransport._formats import addresses, quantities
from ztransport._zeebe.settings import FALSEHOODS, TRUTHS
from ztransport.config import COUNT_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

Number = TypeVar("Number", int, Fraction)

_TIMES: Final = {
    **dict.fromkeys(("ms", "millisecond", "milliseconds"), 1),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1_000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
    **dict.fromkeys(("w", "week", "weeks"), 604_800_000),
}
"""Milliseconds per unit of time."""


@dataclass(frozen=True)
class Kind:
    """A setting's value type: its placeholder in the help, its parser and its formatter."""

    metavar: str
    parse: Callable[[str], Any] = str
    show: Callable[[Any], str] = str


def _bounded(value: Number) -> Number:
    if value > COUNT_MAX:
        raise ValueError("is too large")
    return value


def _quantity(text: str, units: Mapping[str, int], expected: str) -> Fraction:
    if (value := quantities.parse(text, units)) is None:
        raise ValueError(expected)
    return _bounded(value)


def _whole(text: str, units: Mapping[str, int], what: str, example: str) -> int:
    expected = f"must be a whole number{what}, not {text}: write, for example, {example}"
    if (value := _quantity(text, {"": 1, **units}, expected)).denominator != 1:
        raise ValueError(expected)
    return int(value)


def _seconds(text: str) -> float:
    if text.lower() in ("inf", "infinity"):
        return float(text)
    expected = f"must be a number of seconds, not {text}: write, for example, 5, 250ms, 10m or 7d"
    return float(_quantity(text, {"": 1_000, **_TIMES}, expected) / 1_000)


def _show_size(size: int) -> str:
    for unit in ("TiB", "GiB", "MiB", "KiB"):
        if size and size % quantities.SIZES[unit.lower()] == 0:
            return f"{size // quantities.SIZES[unit.lower()]}{unit}"
    return f"{size}B"


def _flag(text: str) -> bool:
    if (word := text.strip().lower()) not in TRUTHS | FALSEHOODS:
        raise ValueError(f"must be true or false, not {text!r}")
    return word in TRUTHS


def _pair(text: str) -> tuple[str, str]:
    name, _, value = text.partition("=")
    if not name.strip() or not value.strip():
        raise ValueError("must have the form NAME=VALUE")
    return name.strip(), value.strip()


def _host_and_port(text: str) -> addresses.Address:
    if (parsed := addresses.parse(text)) is None:
        raise ValueError(f"must be HOST:PORT, such as 127.0.0.1:9600, not {text!r}")
    return parsed


def _advertised(text: str) -> str:
    if addresses.is_unix(text):
        return text
    if (parsed := addresses.parse(text)) is None:
        raise ValueError(f"must be HOST:PORT, with port 0 for the bound port, not {text!r}")
    return str(parsed)


def choice(*choices: str) -> Kind:
    """Return a value type that accepts one of ``choices``, ignoring case."""

    def parse(text: str) -> str:
        if (word := text.strip().lower()) not in choices:
            raise ValueError(f"must be one of {', '.join(choices)}, not {text!r}")
        return word

    return Kind(f"{{{','.join(choices)}}}", parse)


NAME: Final = Kind("NAME")
FILE: Final = Kind("FILE")
ADDRESS: Final = Kind("HOST:PORT")
ADVERTISED: Final = Kind("HOST:PORT", _advertised)
PASSWORD: Final = Kind("SOURCE")
HOST_AND_PORT: Final = Kind("HOST:PORT", _host_and_port)
PAIR: Final = Kind("NAME=VALUE", _pair)
FLAG: Final = Kind("", _flag, lambda value: "on" if value else "off")
COUNT: Final = Kind("COUNT", lambda text: _whole(text, {}, "", "100"))
SECONDS: Final = Kind("SECONDS", _seconds, "{:g}s".format)
MILLISECONDS: Final = Kind(
    "MS", lambda text: _whole(text, _TIMES, " of milliseconds", "250 or 5s"), "{}ms".format
)
BYTES: Final = Kind("BYTES", lambda text: _bounded(quantities.size(text)), _show_size)
