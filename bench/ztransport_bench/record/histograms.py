"""Latency histograms in HdrHistogram's format: encoding, merging and percentiles."""

from __future__ import annotations

import base64
import functools
import math
import struct
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from ztransport_bench.host.errors import BenchError

__all__ = [
    "KINDS",
    "PERCENTILES",
    "Histogram",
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

VALUE_NS_MAX = 3_600_000_000_000
ENCODED_BYTES_MAX = 1 << 20
COOKIE = 0x1C849313
COOKIE_COMPRESSED = 0x1C849314
HEADER = struct.Struct(">IIIIQQd")
"""The V2 header: cookie, payload bytes, index offset, digits, minimum, maximum, conversion ratio.
"""
DIGITS = 3
HALF_BITS = 10
"""With three significant digits, each value below 2^11 has its own slot, and each further power of
two is divided into 2^10 slots.
"""
SLOTS = ((VALUE_NS_MAX.bit_length() - HALF_BITS) << HALF_BITS) + (1 << HALF_BITS)
VARINT_BYTES_MAX = 8
_CACHED_MAX = 1_024
"""The decoded histograms that are kept: the statistics of one load read each several times."""

Numbers = npt.NDArray[np.int64]


class Histogram:
    """Counts of values from 0 ns to an hour, with three significant digits.

    As in any HdrHistogram, a value is reported as the upper bound of its slot, so a quantile is at
    most 0.1 % above the exact one.
    """

    def __init__(self, counts: Numbers, slots: Numbers | None = None) -> None:
        """Take the positive counts of some ascending `slots`, or else the count of every slot."""
        # Storage is sparse, because a short window occupies only a few dozen slots.
        if slots is None:
            slots = np.flatnonzero(counts != 0)
            counts = counts[slots]
        self._slots = slots
        self.counts = counts
        self._total = int(counts.sum())

    @classmethod
    def of(cls, values: Iterable[int]) -> Histogram:
        """Build a histogram. Raises ValueError for a value outside 0 ns to an hour."""
        values_ns = np.fromiter(values, np.int64)
        if values_ns.size and not 0 <= values_ns.min() <= values_ns.max() <= VALUE_NS_MAX:
            raise ValueError("a value is not 0 ns to an hour")
        bit_lengths = np.frexp(values_ns)[1]
        dropped_bits = np.maximum(bit_lengths - HALF_BITS - 1, 0)
        slots = (dropped_bits << HALF_BITS) + (values_ns >> dropped_bits)
        return cls(np.bincount(slots, minlength=SLOTS))

    @classmethod
    def decode(cls, data: bytes) -> Histogram:
        """Read HdrHistogram's V2 encoding, compressed or not. Raises ValueError for other bytes."""
        # A positive number is the count of one slot, and a negative one a run of empty slots.
        numbers = _decode_varints(_extract_payload(data))
        if numbers.size and numbers.min() < -SLOTS:
            raise ValueError("no histogram: a value is more than an hour")
        widths = np.where(numbers < 0, -numbers, 1)
        is_count = numbers > 0
        slots = widths.cumsum()[is_count] - 1
        if slots.size and slots[-1] >= SLOTS:
            raise ValueError("no histogram: a value is more than an hour")
        return cls(numbers[is_count], slots)

    def encode(self) -> bytes:
        """Write HdrHistogram's V2 encoding, compressed."""
        payload = bytearray()
        next_slot = 0
        for slot, count in zip(self._slots.tolist(), self.counts.tolist(), strict=True):
            empty_slots = slot - next_slot
            if empty_slots > 0:
                payload += _encode_varint(-empty_slots)
            payload += _encode_varint(count)
            next_slot = slot + 1
        header = HEADER.pack(COOKIE, len(payload), 0, DIGITS, 1, VALUE_NS_MAX, 1.0)
        body = zlib.compress(header + payload)
        return struct.pack(">II", COOKIE_COMPRESSED, len(body)) + body

    @property
    def count(self) -> int:
        """The number of recorded values."""
        return self._total

    def value_at(self, quantile: float) -> int:
        """Return a quantile in nanoseconds, or 0 if the histogram is empty.

        Raises ValueError if `quantile` is outside 0 to 1.
        """
        return self.curve([quantile])[0]

    def curve(self, quantiles: Sequence[float]) -> list[int]:
        """Return `value_at` of every one of `quantiles`."""
        if not all(0 <= quantile <= 1 for quantile in quantiles):
            raise ValueError(f"a quantile must be 0 to 1, not {quantiles}")
        if not self._total:
            return [0] * len(quantiles)
        ranks = [max(1, math.ceil(quantile * self._total)) for quantile in quantiles]
        slots = self._slots.take(self.counts.cumsum().searchsorted(ranks), mode="clip")
        return [int(bound) for bound in _upper_bounds(slots)]

    def above(self, ns: int) -> int:
        """Count the values that `value_at` would report as greater than `ns`."""
        return int(self.counts[_upper_bounds(self._slots) > ns].sum())

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Histogram) and np.array_equal(_dense_sum(self), _dense_sum(other))

    __hash__ = None  # type: ignore[assignment]

    def __repr__(self) -> str:
        return f"<Histogram of {self.count} values, in ns>"


def _dense_sum(*parts: Histogram) -> Numbers:
    """Add histograms up, and return the count of every slot."""
    counts = np.zeros(SLOTS, np.int64)
    for part in parts:
        counts[part._slots] += part.counts  # noqa: SLF001
    return counts


def _upper_bounds(slots: Numbers) -> Numbers:
    """Return the largest value that falls into each slot."""
    powers = np.maximum((slots >> HALF_BITS) - 1, 0)
    bounds: Numbers = ((slots - (powers << HALF_BITS) + 1) << powers) - 1
    return bounds


def _extract_payload(data: bytes) -> bytes:
    """Decompress an encoded histogram, check its header, and return the encoded counts."""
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
    cookie, length, offset, digits, minimum, _, _ = HEADER.unpack_from(data)
    if (cookie, length) != (COOKIE, len(data) - HEADER.size):
        raise ValueError("no histogram: its header is not that of its bytes")
    if (offset, digits, minimum) != (0, DIGITS, 1):
        raise ValueError("the histogram does not count nanoseconds with three digits")
    return data[HEADER.size :]


def _encode_varint(number: int) -> bytes:
    """Encode an integer as ZigZag LEB128: the sign in the lowest bit, and seven bits a byte."""
    remaining = 2 * number if number >= 0 else -2 * number - 1
    encoding = bytearray()
    while remaining > 0x7F:
        encoding.append(0x80 | (remaining & 0x7F))
        remaining >>= 7
    encoding.append(remaining)
    return bytes(encoding)


def _decode_varints(data: bytes) -> Numbers:
    """Decode a sequence of ZigZag LEB128 integers, all at once for speed."""
    codes = np.frombuffer(data, np.uint8).astype(np.int64)
    ends = np.flatnonzero(codes < 0x80) + 1  # Only a number's last byte lacks the high bit.
    starts = np.concatenate([[0], ends[:-1]])
    sizes = ends - starts[: ends.size]
    last_end = ends[-1] if ends.size else 0
    if codes.size != last_end or (sizes > VARINT_BYTES_MAX).any():
        raise ValueError("no histogram: a count is cut off or too great")
    if not codes.size:
        return codes
    place_in_number = np.arange(codes.size) - np.repeat(starts, sizes)
    zigzag = np.add.reduceat((codes & 0x7F) << (7 * place_in_number), starts)
    return (zigzag >> 1) ^ -(zigzag & 1)


def decoded(window: Mapping[str, Any], kind: str) -> Histogram | None:
    """Decode a measurement window's histogram of one of `KINDS`; None if missing or empty.

    Raises BenchError if the stored text is not a histogram.
    """
    text = (window["histograms"] or {}).get(kind)
    if not text:
        return None
    try:
        histogram = _from_base64(text)
    except ValueError as error:
        place = f"block {window['block']}, {window['variant']}, {window['workload']}"
        raise BenchError(
            f"the {kind} histogram of {place} cannot be read ({error}): restore the record"
        ) from None
    return histogram if histogram.count else None


@functools.lru_cache(_CACHED_MAX)
def _from_base64(text: str) -> Histogram:
    return Histogram.decode(base64.b64decode(text, validate=True))


def encoded(found: Histogram | None) -> str | None:
    """Encode a histogram as base64, the form in which a run's results file stores it."""
    return base64.b64encode(found.encode()).decode() if found else None


def merged(found: Iterable[Histogram | None]) -> Histogram | None:
    """Merge histograms, skipping None; return None if there is none."""
    parts = [histogram for histogram in found if histogram is not None]
    return Histogram(_dense_sum(*parts)) if parts else None


def resampled(
    parts: Sequence[Histogram | None], weights: Numbers, shares: Sequence[float]
) -> list[npt.NDArray[np.float64]]:
    """Compute quantiles in ns of many weighted sums of histograms, for the bootstrap.

    `weights` has a row per resample and a column per histogram in `parts`. The result has an array
    per quantile in `shares`, with NaN for an empty resample.
    """
    by_part = {number: _dense_sum(part) for number, part in enumerate(parts) if part is not None}
    slots = np.flatnonzero(sum(by_part.values()) != 0)
    # Both arrays have a row per part. Their columns are the occupied slots, and the resamples.
    cumulative = np.array([np.cumsum(counts[slots]) for counts in by_part.values()], np.float64)
    part_weights = weights[:, list(by_part)].T
    totals = (part_weights * cumulative[:, -1:]).sum(axis=0)
    values_ns = np.maximum(_upper_bounds(slots), 1)  # Callers take the logarithm.
    quantiles = []
    for share in shares:
        positions = _bisect_ranks(cumulative, part_weights, np.ceil(share * totals))
        quantiles.append(np.where(totals > 0, values_ns[positions], np.nan))
    return quantiles


def _bisect_ranks(
    cumulative: npt.NDArray[np.float64], weights: Numbers, ranks: npt.NDArray[np.float64]
) -> Numbers:
    """Find the first slot at which each resample's weighted cumulative count reaches its rank."""
    slot_count = cumulative.shape[1]
    low = np.zeros(ranks.size, np.int64)
    high = np.full(ranks.size, slot_count - 1)
    for _ in range(slot_count.bit_length()):
        middle = (low + high) // 2
        is_reached = (weights * cumulative[:, middle]).sum(axis=0) >= ranks
        low = np.where(is_reached, low, middle + 1)
        high = np.where(is_reached, middle, high)
    return high


def samples_min(share: float) -> float:
    """The sample size that a quantile needs, so that ten samples lie beyond it."""
    return SAMPLES_BEYOND_MIN / (1 - share)


def percentile_us(found: Histogram | None, share: float) -> float | None:
    """Return the quantile `share` in µs; None if fewer than ten samples lie beyond it."""
    if found is None or found.count < round(samples_min(share)):
        return None
    return found.value_at(share) / 1e3
