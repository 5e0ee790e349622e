"""Latency histograms of windows: read from a record, merged, and asked no more than they know."""

from __future__ import annotations

import base64
import functools
import struct
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from ztransport_bench.host.processes import BenchError

__all__ = [
    "KINDS",
    "PERCENTILES",
    "Histogram",
    "curve_us",
    "decoded",
    "encoded",
    "merged",
    "percentile_us",
    "resampled",
    "samples_min",
]

KINDS = ("response", "service", "send_delay")
PERCENTILES = (0.5, 0.9, 0.99, 0.999, 0.9999)
SAMPLES_BEYOND_MIN = 10
CURVE_POINTS_PER_DECADE = 24

VALUE_NS_MAX = 3_600_000_000_000
ENCODED_BYTES_MAX = 1 << 20
COOKIE, COOKIE_COMPRESSED = 0x1C849313, 0x1C849314
HEADER = struct.Struct(">IIIIQQd")
"""Cookie, payload bytes, offset, digits, least and greatest value, ratio."""
DIGITS = 3
HALF_BITS = 10
"""With three digits each value below 2^11 has a count of its own, and each power of two 2^10."""
SLOTS = ((VALUE_NS_MAX.bit_length() - HALF_BITS) << HALF_BITS) + (1 << HALF_BITS)
VARINT_BYTES_MAX = 8

Numbers = npt.NDArray[np.int64]


class Histogram:
    """Counts of values in nanoseconds, 0 to an hour, with three significant digits.

    An HdrHistogram: a value counts as the greatest that its first three digits stand for, so a
    quantile is at most 0.1 % above the exact one.
    """

    def __init__(self, counts: Numbers) -> None:
        self._counts = counts

    @classmethod
    def of(cls, values: Iterable[int]) -> Histogram:
        """Count values. Raises ValueError for one that is not 0 to an hour."""
        given = np.fromiter(values, np.int64)
        if given.size and not 0 <= given.min() <= given.max() <= VALUE_NS_MAX:
            raise ValueError("a value is not 0 ns to an hour")
        power = np.maximum(np.frexp(given)[1] - HALF_BITS - 1, 0)
        return cls(np.bincount((power << HALF_BITS) + (given >> power), minlength=SLOTS))

    @classmethod
    def decode(cls, data: bytes) -> Histogram:
        """Read HdrHistogram's V2 encoding, compressed or not. Raises ValueError for other bytes."""
        steps = _varints(_payload(data))
        if steps.size and steps.min() < -SLOTS:
            raise ValueError("no histogram: a value is more than an hour")
        widths = np.where(steps < 0, -steps, 1)  # a number below 0 leaves out so many slots
        slots = np.cumsum(widths) - widths
        counted = steps > 0
        if slots[counted].size and slots[counted].max() >= SLOTS:
            raise ValueError("no histogram: a value is more than an hour")
        counts = np.zeros(SLOTS, np.int64)
        counts[slots[counted]] = steps[counted]
        return cls(counts)

    def encode(self) -> bytes:
        """Write HdrHistogram's V2 encoding, compressed."""
        numbers, end = bytearray(), 0
        for slot in map(int, np.flatnonzero(self._counts)):
            numbers += _varint(end - slot) if slot > end else b""
            numbers += _varint(int(self._counts[slot]))
            end = slot + 1
        header = HEADER.pack(COOKIE, len(numbers), 0, DIGITS, 1, VALUE_NS_MAX, 1.0)
        body = zlib.compress(header + numbers)
        return struct.pack(">II", COOKIE_COMPRESSED, len(body)) + body

    @property
    def count(self) -> int:
        """Values counted."""
        return int(self._counts.sum())

    def merge(self, other: Histogram) -> Histogram:
        """Return a new histogram that counts the values of both."""
        return Histogram(self._counts + other._counts)

    def value_at(self, quantile: float) -> int:
        """Return the value in nanoseconds that a share of `quantile` does not exceed.

        0 if nothing is counted; raises ValueError for a quantile that is not 0 to 1.
        """
        return self.curve([quantile])[0]

    def curve(self, quantiles: Sequence[float]) -> list[int]:
        """Return `value_at` of every one of `quantiles`."""
        if not all(0 <= one <= 1 for one in quantiles):
            raise ValueError(f"a quantile is 0 to 1, not {quantiles}")
        below = np.cumsum(self._counts)
        if not below[-1]:
            return [0] * len(quantiles)
        ranks = np.maximum(np.ceil(np.asarray(quantiles) * below[-1]), 1)
        return [int(one) for one in _greatest(np.searchsorted(below, ranks))]

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Histogram) and np.array_equal(self._counts, other._counts)

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"<Histogram of {self.count} values, in ns>"


def _greatest(slots: Numbers) -> Numbers:
    """The greatest value that each slot counts."""
    powers = np.maximum((slots >> HALF_BITS) - 1, 0)
    greatest: Numbers = ((slots - (powers << HALF_BITS) + 1) << powers) - 1
    return greatest


def _payload(data: bytes) -> bytes:
    """The counts as they are encoded, without their header."""
    if len(data) >= 8 and int.from_bytes(data[:4]) == COOKIE_COMPRESSED:
        unpacking = zlib.decompressobj()
        try:
            plain = unpacking.decompress(data[8:], ENCODED_BYTES_MAX)
        except zlib.error as error:
            raise ValueError(f"no histogram: {error}") from None
        if int.from_bytes(data[4:8]) != len(data) - 8 or not unpacking.eof:
            raise ValueError("no histogram: it is cut off, too long, or something follows it")
        data = plain
    if len(data) < HEADER.size:
        raise ValueError("no histogram: it is cut off")
    cookie, length, offset, digits, least, _, _ = HEADER.unpack_from(data)
    if (cookie, length) != (COOKIE, len(data) - HEADER.size):
        raise ValueError("no histogram: its header is not that of its bytes")
    if (offset, digits, least) != (0, DIGITS, 1):
        raise ValueError("the histogram does not count nanoseconds with three digits")
    return data[HEADER.size :]


def _varint(number: int) -> bytes:
    rest, found = 2 * number if number >= 0 else -2 * number - 1, bytearray()
    while rest > 0x7F:
        found.append(0x80 | rest & 0x7F)
        rest >>= 7
    return bytes([*found, rest])


def _varints(data: bytes) -> Numbers:
    """Numbers of seven bits a byte, the lowest first, their sign in the lowest bit of all."""
    codes = np.frombuffer(data, np.uint8).astype(np.int64)
    ends = np.flatnonzero(codes < 0x80) + 1
    starts = np.concatenate([[0], ends[:-1]])
    sizes = ends - starts[: ends.size]
    if codes.size != (ends[-1] if ends.size else 0) or (sizes > VARINT_BYTES_MAX).any():
        raise ValueError("no histogram: a count is cut off or too great")
    if not codes.size:
        return codes
    places = np.arange(codes.size) - np.repeat(starts, sizes)
    found = np.add.reduceat((codes & 0x7F) << (7 * places), starts)
    return (found >> 1) ^ -(found & 1)


def decoded(window: Mapping[str, Any], kind: str) -> Histogram | None:
    """A window's histogram of one kind (values in ns); None where it has none or an empty one.

    Raises BenchError when the record holds something that is no histogram.
    """
    text = (window["histograms"] or {}).get(kind)
    if not text:
        return None
    try:
        found = Histogram.decode(base64.b64decode(text, validate=True))
    except ValueError as error:
        place = f"block {window['block']}, {window['variant']}, {window['workload']}"
        raise BenchError(
            f"the {kind} histogram of {place} cannot be read ({error}): restore the record"
        ) from None
    return found if found.count else None


def encoded(found: Histogram | None) -> str | None:
    """A histogram as a record has it."""
    return base64.b64encode(found.encode()).decode() if found else None


def merged(found: Iterable[Histogram | None]) -> Histogram | None:
    """One histogram of all that are there; None when none is."""
    known = (one for one in found if one is not None)
    first = next(known, None)
    return first and functools.reduce(Histogram.merge, known, first)


def resampled(
    parts: Sequence[Histogram | None], weights: Numbers, shares: Sequence[float]
) -> list[npt.NDArray[np.float64]]:
    """For each share, its quantile in ns of every weighted sum of some histograms.

    `weights` has a row for each sum and a column for each part. An empty sum gives NaN.
    """
    present = {number: one._counts for number, one in enumerate(parts) if one is not None}
    slots = np.flatnonzero(sum(present.values()))
    below = np.array([np.cumsum(counts[slots]) for counts in present.values()], np.float64)
    # Not the matrix product: the threads of a BLAS would go on spinning during the next window.
    sums = np.einsum("rp,ps->rs", weights[:, list(present)].astype(np.float64), below)
    values, totals = np.maximum(_greatest(slots), 1), sums[:, -1]
    ranks = [(sums >= np.ceil(share * totals)[:, None]).argmax(axis=1) for share in shares]
    return [np.where(totals > 0, values[one], np.nan) for one in ranks]


def samples_min(share: float) -> float:
    """Samples below which a percentile is not shown: ten must lie beyond it."""
    return SAMPLES_BEYOND_MIN / (1 - share)


def percentile_us(found: Histogram | None, share: float) -> float | None:
    """The value in µs below which a share of the samples lies; None where too few lie beyond."""
    if found is None or found.count < round(samples_min(share)):
        return None
    return found.value_at(share) / 1e3


def curve_us(found: Histogram) -> tuple[Sequence[float], Sequence[float]]:
    """Points (1/(1-p), value in µs), evenly spaced in the logarithm, as far as samples reach."""
    step = 10 ** (1 / CURVE_POINTS_PER_DECADE)
    odds = [step]
    while odds[-1] * step * SAMPLES_BEYOND_MIN <= found.count:
        odds.append(odds[-1] * step)
    shares = [1 - 1 / one for one in odds]
    return odds, [value / 1e3 for value in found.curve(shares)]
