"""Histograms: stored without loss, merged as if counted together, and true to sorted values."""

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
from ztransport_bench.analysis.histograms import (
    COOKIE_COMPRESSED,
    ENCODED_BYTES_MAX,
    VALUE_NS_MAX,
    Histogram,
)

VALUES = st.lists(st.integers(0, VALUE_NS_MAX), max_size=200)

# 1, 1000, 1000, 2,000,000 and 3,000,000,000 ns as HdrHistogram's Python implementation writes them.
FOREIGN = "HISTFAAAAC54nJNpmSzMwMDAywABzFCaEch0M9ixgMH+A1SA6TQ/y/t1jEzPlzMyAQCj1Qhq"


@given(VALUES)
def test_what_is_encoded_comes_back_equal(values: list[int]) -> None:
    decoded = Histogram.decode(packed(values))
    assert decoded == Histogram.of(values)
    assert decoded.count == len(values)


@given(VALUES, VALUES)
def test_merged_is_as_if_counted_together(one: list[int], other: list[int]) -> None:
    before = Histogram.of(one)
    assert before.merge(Histogram.of(other)) == Histogram.of(one + other)
    assert before == Histogram.of(one), "merge must leave its parts alone"


@given(VALUES.filter(bool), st.integers(1, 1_000))
def test_a_quantile_is_that_of_the_sorted_values(values: list[int], thousandth: int) -> None:
    found = Histogram.of(values).value_at(thousandth / 1_000)
    # The division rounds, so that the rank may be the next one.
    ranks = {math.ceil(len(values) * thousandth / 1_000 + off) for off in (-1e-9, 1e-9)}
    exact = [sorted(values)[min(max(rank, 1), len(values)) - 1] for rank in ranks]
    assert any(value <= found <= value * 1.001 + 1 for value in exact), (exact, found)


def test_a_histogram_of_another_implementation_is_read() -> None:
    histogram = Histogram.decode(base64.b64decode(FOREIGN))
    assert histogram == Histogram.of([1, 1_000, 1_000, 2_000_000, 3_000_000_000])
    assert histogram.curve([0.2, 0.4, 0.6]) == [1, 1_000, 1_000]


def test_nothing_counted_is_zero() -> None:
    empty = Histogram.of([])
    assert (empty.count, empty.value_at(0.99)) == (0, 0)
    assert Histogram.decode(packed([])).merge(Histogram.of([7])).value_at(1) == 7


def test_a_curve_never_falls_and_ends_at_the_greatest() -> None:
    histogram = Histogram.of(range(0, 1_000_000, 997))
    curve = histogram.curve([0.0, 0.25, 0.5, 0.75, 0.999, 1.0])
    assert curve == sorted(curve)
    assert curve[-1] == histogram.value_at(1)


@given(st.binary(max_size=200))
def test_bytes_that_are_no_histogram_are_refused(data: bytes) -> None:
    with pytest.raises(ValueError):
        Histogram.decode(data)


@given(VALUES, st.data())
def test_damaged_bytes_are_refused_or_read(values: list[int], data: st.DataObject) -> None:
    whole = packed(values)
    with pytest.raises(ValueError):
        Histogram.decode(whole[: data.draw(st.integers(0, len(whole) - 1), label="kept")])
    position = data.draw(st.integers(0, len(whole) - 1), label="position")
    damaged = bytearray(whole)
    damaged[position] ^= data.draw(st.integers(1, 255), label="flipped")
    # Refused, as a rule; a panic or a giant allocation would end the test.
    with contextlib.suppress(ValueError):
        Histogram.decode(bytes(damaged))


def test_what_inflates_beyond_the_bound_is_refused() -> None:
    body = zlib.compress(bytes(ENCODED_BYTES_MAX + 1))
    with pytest.raises(ValueError, match="too long"):
        Histogram.decode(struct.pack(">II", COOKIE_COMPRESSED, len(body)) + body)


def test_an_announced_length_is_not_believed() -> None:
    plain = zlib.decompress(packed([1, 2, 3])[8:])
    assert Histogram.decode(plain).count == 3
    with pytest.raises(ValueError, match="header"):
        Histogram.decode(plain[:4] + b"\xff" * 4 + plain[8:])


@pytest.mark.parametrize("quantile", [-0.001, 1.001, math.nan, math.inf])
def test_a_quantile_outside_of_its_range_is_refused(quantile: float) -> None:
    with pytest.raises(ValueError, match="quantile"):
        Histogram.of([1]).value_at(quantile)


def test_the_greatest_value_at_its_limit() -> None:
    assert Histogram.of([VALUE_NS_MAX - 1, VALUE_NS_MAX]).count == 2
    with pytest.raises(ValueError, match="hour"):
        Histogram.of([VALUE_NS_MAX + 1])
    with pytest.raises(ValueError, match="hour"):
        Histogram.of([-1])


def test_what_is_encoded_decodes_to_the_same():
    one = Histogram.of([0, 1, 1, 3, 5_000, 5_001, 10**9, *[77] * 300])
    assert Histogram.decode(one.encode()) == one
