"""The servers and the benchmark read a time with several units, as Go's programs write it."""

import pytest

from ztransport.cli._values import BYTES, SECONDS
from ztransport_bench import BenchError
from ztransport_bench.plan import quantities


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("1m30s", 90), ("1min30s", 90), ("1h0m0s", 3_600), ("2m0.5s", 120.5), ("1s500ms", 1.5)],
)
def test_the_parts_of_a_time_add_up(text, seconds):
    assert SECONDS.parse(text) == quantities.seconds("--duration", text) == seconds


@pytest.mark.parametrize("text", ["1m30", "30s1m", "1m1m", "1m..s"])
def test_an_ambiguous_time_is_refused(text):
    with pytest.raises(ValueError, match="must be a number of seconds"):
        SECONDS.parse(text)
    with pytest.raises(BenchError, match="must be a number of seconds"):
        quantities.seconds("--duration", text)


@pytest.mark.parametrize(
    ("text", "hours"),
    [("1w", 168), ("7 days", 168), ("1 Week", 168), ("1w2d", 216), ("90 minutes", 1.5)],
)
def test_a_server_reads_weeks_and_units_in_words(text, hours):
    assert SECONDS.parse(text) == hours * 3_600


@pytest.mark.parametrize(
    ("text", "size"), [("2TiB", 2 << 40), ("1T", 1 << 40), ("1.5Ti", 3 << 39), ("1 TB", 10**12)]
)
def test_a_server_reads_terabytes(text, size):
    assert BYTES.parse(text) == size
