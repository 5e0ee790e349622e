"""Sizes, rates and times are parsed in their common spellings, and rejected if ambiguous."""

import pytest

from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan.settings import Settings, profile_of, read

READ = {
    "size": lambda profile: profile.custom.payload_bytes,
    "rate": lambda profile: profile.rates[0],
    "connections": lambda profile: profile.custom.connections,
    "rtt": lambda profile: profile.rtt_s,
    "p99": lambda profile: profile.p99_s,
}


@pytest.mark.parametrize(
    ("name", "forms", "value"),
    [
        ("size", ["4k", "4K", "4 KiB", "4Ki", "4096", "4,096", "4_096 bytes", 4096], 4_096),
        ("size", ["1.5M", "1.5MiB", "1.572.864"], 1_572_864),
        ("size", ["4kB"], 4_000),
        ("rate", ["20,000", "20k", "20 000", "20'000/s", "2e4", "20k rps", "0.02M"], 20_000),
        ("rate", ["20.5", "20.5000", "2.050e1", 20.5], 20.5),
        ("rate", [123.456], 123.456),
        ("connections", ["1k", "1,000", " 1000 "], 1_000),
        ("rtt", ["500us", "500 \N{MICRO SIGN}s", "0.5ms", ".0005", 0.0005], 0.0005),
        ("p99", ["5ms", "5,000us", "0.005", "5.0000ms"], 0.005),
    ],
)
def test_every_spelling_of_a_size_rate_or_duration_gives_the_same_value(name, forms, value):
    for form in forms:
        assert READ[name](profile_of(Settings(**{name: form}))) == value, form


@pytest.mark.parametrize(
    ("name", "form", "readings"),
    [
        ("rate", "20.000", "20 or 20000"),
        ("rate", "12.500/s", "12.5 or 12500"),
        ("size", "4.096", "4.096 or 4096"),
        ("size", "100.000B", "100 or 100000"),
        ("size", "1.024 kB", "1.024 or 1024"),
        ("connections", "1.000", "1 or 1000"),
        ("rate", "1.500k", "1.5 or 1500"),
        ("p99", "1.000ms", "1 or 1000"),
        ("duration", "3.600", "3.6 or 3600"),
        ("p99", "5", "5ms or 5s"),
    ],
)
def test_an_ambiguous_number_is_rejected_with_an_error_that_shows_both_interpretations(
    name, form, readings
):
    with pytest.raises(BenchError, match=f"^--{name} {form} can mean {readings}: write"):
        profile_of(Settings(**{name: form}))


@pytest.mark.parametrize("name", READ)
@pytest.mark.parametrize("form", ["", "-1", "500,1000", "1,5", "1e999", "9" * 5_000, "nan", "4x"])
def test_a_malformed_quantity_is_rejected_naming_its_flag(name, form):
    with pytest.raises(BenchError, match=f"^--{name} "):
        profile_of(Settings(**{name: form}))


@pytest.mark.parametrize("line", ["rate = 100.000", "rate = [50, 100.000]", "size = 100.000"])
def test_an_ambiguous_float_in_toml_is_refused_as_it_was_written(tmp_path, line):
    (file := tmp_path / "gate.toml").write_text(line)
    with pytest.raises(BenchError, match=r"100\.000 can mean 100 or 100000"):
        profile_of(read(file))


@pytest.mark.parametrize("number", ["100.0", "100.0000", "1e2", "1.000e2"])
def test_any_other_float_in_toml_is_a_number(tmp_path, number):
    (file := tmp_path / "gate.toml").write_text(f"rate = {number}")
    assert profile_of(read(file)).rates == (100,)
