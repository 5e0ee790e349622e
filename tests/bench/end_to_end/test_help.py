"""The help of `ztransport bench`, and how it reads what users type."""

import dataclasses
import re

import pytest

from ztransport_bench.cli.commands import MISTAKE, main
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings

NAMES = {field.name for field in dataclasses.fields(Settings)} - {"base", "client_base"}
FLAGS = {f"--{name.replace('_', '-')}" for name in NAMES}


def help_text(flag, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert main(["run", flag]) == 0
    return capsys.readouterr().out


def test_help_fits_two_screens_and_names_every_option(capsys, monkeypatch):
    text = help_text("--help", capsys, monkeypatch)
    assert len(text.splitlines()) <= 48
    assert max(map(len, text.splitlines())) <= 80
    assert set(re.findall(r"--[\w-]+", text)) >= FLAGS | {"--help-all"}


def test_help_all_describes_every_option_under_a_heading(capsys, monkeypatch):
    text = help_text("--help-all", capsys, monkeypatch)
    assert set(re.findall(r"^  (--[\w-]+)", text, re.MULTILINE)) >= FLAGS
    assert "\nSeveral machines:\n  --scheduler URL " in text


@pytest.mark.parametrize("words", ["-h", "--help-all", "run -h", "compare -h", "doctor -h"])
def test_no_description_is_cut_off(words, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert main(words.split()) == 0
    usage, *lines = capsys.readouterr().out.splitlines()
    assert usage.startswith("Usage: ztransport bench")
    assert [line for line in lines if re.search(r"[\w,]\.\.\.$", line)] == []


@pytest.mark.parametrize(
    ("words", "warning"),
    [
        ("run --size 128 --size=4KiB", "--size 128 is left out"),
        ("run --size 128,256", "--size 128,256 is read as one number, 128256"),
        ("run --rate 100,200", "one number, 100200: for several, repeat --rate"),
        ("report missing --p99 1ms --p99 2ms", "--p99 1ms is left out"),
        ("compare a b --threshold 1 --threshold 2", "--threshold 1 is left out"),
        ("run --size 4,096 --size 4,096 --rate 20,000 --rate 100 --label 1,200 -v -v", None),
    ],
)
def test_a_value_that_is_dropped_or_looks_like_a_list_gets_one_warning(words, warning, capsys):
    mistake = ["--profile=missing"] if words.startswith("run") else []
    assert main([*words.split(), *mistake]) == MISTAKE
    *warnings, _ = capsys.readouterr().err.splitlines()
    assert [warning in line for line in warnings] == [True] * bool(warning)


@pytest.mark.parametrize("blocks", [2, 6, 7])
def test_blocks_reach_every_workload(blocks):
    profile = profile_of(Settings(blocks=blocks))
    assert {len(profile.blocks_of(name)) for name in profile.workloads} == {blocks}
