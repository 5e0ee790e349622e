"""Sizes, rates and times are parsed in their common spellings, and rejected if ambiguous."""

import pytest

from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan.config_file import read
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings

READ = {
    "size": lambda profile: profile.custom.payload_bytes,
    "rate": lambda profile: profile.rates[0],
    "connections": lambda profile: profile.custom.connections,
    "rtt": lambda profile: profile.rtt_s,
    "p99": lambda profile: profile.p99_s,
    "rejected_max": lambda profile: profile.rejected_max,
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
        ("p99", ["5ms", "5,000us", "0.005", "5.0000ms", "5.000ms"], 0.005),
        ("rtt", ["12.345ms", "12.345 ms", "12345us"], 0.012345),
        ("size", ["1.125MiB", "1.125 M"], 1_179_648),
        ("size", ["1.024 kB", "1.0009KiB"], 1_024),
        ("size", ["1.2KiB", "1.2k", "1.2289kB"], 1_228),
        ("rejected_max", ["1.000%", "1.000 %", "1%", "0.01"], 0.01),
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
        ("size", "1.024 bytes", "1.024 or 1024"),
        ("connections", "1.000", "1 or 1000"),
        ("rate", "1.500k", "1.5 or 1500"),
        ("connections", "1.000k", "1 or 1000"),
        ("rtt", "12.345", "12.345 or 12345"),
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
    with pytest.raises(BenchError, match=f"^--{name.replace('_', '-')} "):
        profile_of(Settings(**{name: form}))


@pytest.mark.parametrize(("name", "form"), [("rate", "1.250,5"), ("size", "1.5B"), ("size", "1.5")])
def test_a_number_without_a_valid_reading_is_offered_none(name, form):
    with pytest.raises(BenchError, match="give messages per second|must be a whole number"):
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
