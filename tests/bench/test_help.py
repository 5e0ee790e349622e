"""The short and the full help of `ztransport bench run`."""

import dataclasses
import re

from ztransport_bench import cli
from ztransport_bench.plan.settings import Settings

NAMES = {field.name for field in dataclasses.fields(Settings)} - {"base"}
FLAGS = {f"--{name.replace('_', '-')}" for name in NAMES}


def help_text(flag, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    assert cli.main(["run", flag]) == 0
    return capsys.readouterr().out


def test_help_fits_two_screens_and_names_every_option(capsys, monkeypatch):
    text = help_text("--help", capsys, monkeypatch)
    assert len(text.splitlines()) <= 48
    assert max(map(len, text.splitlines())) <= 80
    assert set(re.findall(r"--[\w-]+", text)) >= FLAGS | {"--help-all"}


def test_only_help_all_lists_the_maintainers_commands(capsys):
    def commands(flag):
        assert cli.main([flag]) == 0
        listed = capsys.readouterr().out.partition("Commands:")[2]
        return set(re.findall(r"^  (\S+)", listed, re.MULTILINE))

    assert commands("--help-all") - commands("--help") == set(cli.PROGRAMS)


def test_help_all_describes_every_option_under_a_heading(capsys, monkeypatch):
    text = help_text("--help-all", capsys, monkeypatch)
    assert set(re.findall(r"^  (--[\w-]+)", text, re.MULTILINE)) >= FLAGS
    assert "\nSeveral machines:\n  --scheduler URL " in text
