"""Histograms: lossless encoding, merging, accuracy of quantiles, and corrupt input."""

from __future__ import annotations

import base64
import contextlib
import math
import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.bench_runs import packed
from ztransport_bench.record.histograms import (
    COOKIE_COMPRESSED,
    ENCODED_BYTES_MAX,
    VALUE_NS_MAX,
    Histogram,
    merged,
)

VALUES = st.lists(st.integers(0, VALUE_NS_MAX), max_size=200)

# The values 1, 1,000, 1,000, 2,000,000 and 3,000,000,000 ns, as encoded by HdrHistogram's Python
# implementation.
FOREIGN = "HISTFAAAAC54nJNpmSzMwMDAywABzFCaEch0M9ixgMH+A1SA6TQ/y/t1jEzPlzMyAQCj1Qhq"


@given(VALUES)
def test_encoding_and_decoding_a_histogram_round_trips(values: list[int]) -> None:
    decoded = Histogram.decode(packed(values))
    assert decoded == Histogram.of(values)
    assert decoded.count == len(values)


@given(VALUES, VALUES)
def test_merging_equals_one_histogram_of_all_the_values(one: list[int], other: list[int]) -> None:
    before = Histogram.of(one)
    assert merged([before, Histogram.of(other)]) == Histogram.of(one + other)
    assert before == Histogram.of(one), "merge must leave its parts alone"


@given(VALUES.filter(bool), st.integers(1, 1_000))
def test_a_quantile_is_within_a_tenth_of_a_percent_above_the_exact_one(
    values: list[int], thousandth: int
) -> None:
    found = Histogram.of(values).value_at(thousandth / 1_000)
    # Floating-point rounding can move the rank by one.
    ranks = {math.ceil(len(values) * thousandth / 1_000 + off) for off in (-1e-9, 1e-9)}
    exact = [sorted(values)[min(max(rank, 1), len(values)) - 1] for rank in ranks]
    assert any(value <= found <= value * 1.001 + 1 for value in exact), (exact, found)


def test_a_histogram_encoded_by_the_hdrhistogram_library_is_decoded() -> None:
    histogram = Histogram.decode(base64.b64decode(FOREIGN))
    assert histogram == Histogram.of([1, 1_000, 1_000, 2_000_000, 3_000_000_000])
    assert histogram.curve([0.2, 0.4, 0.6]) == [1, 1_000, 1_000]


def test_an_empty_histogram_has_count_and_quantiles_of_zero() -> None:
    empty = Histogram.of([])
    assert (empty.count, empty.value_at(0.99)) == (0, 0)
    assert merged([Histogram.decode(packed([])), Histogram.of([7])]).value_at(1) == 7


def test_quantiles_never_decrease_and_end_at_the_maximum() -> None:
    histogram = Histogram.of(range(0, 1_000_000, 997))
    curve = histogram.curve([0.0, 0.25, 0.5, 0.75, 0.999, 1.0])
    assert curve == sorted(curve)
    assert curve[-1] == histogram.value_at(1)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_are_rejected_as_a_histogram(data: bytes) -> None:
    with pytest.raises(ValueError):
        Histogram.decode(data)


@given(VALUES, st.data())
def test_a_truncated_histogram_is_rejected_and_a_flipped_byte_never_crashes(
    values: list[int], data: st.DataObject
) -> None:
    whole = packed(values)
    with pytest.raises(ValueError):
        Histogram.decode(whole[: data.draw(st.integers(0, len(whole) - 1), label="kept")])
    position = data.draw(st.integers(0, len(whole) - 1), label="position")
    damaged = bytearray(whole)
    damaged[position] ^= data.draw(st.integers(1, 255), label="flipped")
    # A flipped byte may still decode. Any exception other than ValueError fails the test.
    with contextlib.suppress(ValueError):
        Histogram.decode(bytes(damaged))


def test_a_histogram_that_decompresses_beyond_the_size_limit_is_rejected() -> None:
    body = zlib.compress(bytes(ENCODED_BYTES_MAX + 1))
    with pytest.raises(ValueError, match="too long"):
        Histogram.decode(struct.pack(">II", COOKIE_COMPRESSED, len(body)) + body)


def test_a_header_with_the_wrong_payload_length_is_rejected() -> None:
    plain = zlib.decompress(packed([1, 2, 3])[8:])
    assert Histogram.decode(plain).count == 3
    with pytest.raises(ValueError, match="header"):
        Histogram.decode(plain[:4] + b"\xff" * 4 + plain[8:])


@pytest.mark.parametrize("quantile", [-0.001, 1.001, math.nan, math.inf])
def test_a_quantile_that_is_not_between_0_and_1_is_rejected(quantile: float) -> None:
    with pytest.raises(ValueError, match="quantile"):
        Histogram.of([1]).value_at(quantile)


def test_values_from_zero_to_an_hour_are_accepted_and_others_rejected() -> None:
    assert Histogram.of([VALUE_NS_MAX - 1, VALUE_NS_MAX]).count == 2
    with pytest.raises(ValueError, match="hour"):
        Histogram.of([VALUE_NS_MAX + 1])
    with pytest.raises(ValueError, match="hour"):
        Histogram.of([-1])


def test_the_histograms_own_encoder_round_trips_through_decode():
    one = Histogram.of([0, 1, 1, 3, 5_000, 5_001, 10**9, *[77] * 300])
    assert Histogram.decode(one.encode()) == one
