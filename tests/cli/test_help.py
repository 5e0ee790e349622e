"""The short and the full help of every command."""

import re
from importlib import import_module

import pytest

from ztransport import cli
from ztransport.cli import app

SERVERS = ("broker", "gateway", "edge", "request", "topics")
GROUPS = [group.name for group in cli.app.registered_groups]
SUBCOMMANDS = [
    f"{group.name} {command.name}"
    for group in cli.app.registered_groups
    for command in group.typer_instance.registered_commands
]
COMMANDS = [*SERVERS, "members", *SUBCOMMANDS]


@pytest.fixture
def help_of(capsys, monkeypatch):
    """A function that returns a command's help as a terminal with 80 columns shows it."""
    monkeypatch.setenv("COLUMNS", "80")

    def show(command, flag):
        cli.app([*command.split(), flag], prog_name="ztransport", standalone_mode=False)
        return capsys.readouterr().out

    return show


def described(text):
    return set(re.findall(r"^  (--[\w-]+)(?: |$)", text.partition("\nHelp:")[0], re.MULTILINE))


def test_the_help_tests_cover_every_command_except_bench():
    assert {one.name for one in cli.app.registered_commands} == {*SERVERS, "members", "bench"}


@pytest.mark.parametrize("command", ["", *GROUPS, *COMMANDS])
def test_help_fits_two_screens(help_of, command):
    lines = help_of(command, "--help").splitlines()
    assert lines[0].startswith(f"Usage: ztransport {command}")
    assert len(lines) <= 48
    assert max(map(len, lines)) <= 80


@pytest.mark.parametrize("command", COMMANDS)
def test_help_shows_placeholders_and_no_python_type(help_of, command):
    text = help_of(command, "--help-all")
    names = re.findall(r"^  (\S.*?)(?:  |$)", text, re.MULTILINE)
    assert [name for name in names if "<" in name] == []


def test_a_placeholder_follows_from_a_type_or_from_an_arguments_name(help_of):
    text = help_of("certs issue", "--help")
    assert text.startswith("Usage: ztransport certs issue [OPTIONS] FOLDER NODE NAMES...\n")
    assert "\n  FOLDER  " in text
    rows = re.findall(r"^  (--[\w-]+ \S+)", help_of("members", "--help"), re.MULTILINE)
    assert {"--cluster NAME", "--key-file PATH", "--key-epoch NUMBER"} <= set(rows)


@pytest.mark.parametrize("command", ["members", *SUBCOMMANDS])
def test_a_command_with_few_options_omits_none_from_its_help(help_of, command):
    assert help_of(command, "--help") == help_of(command, "--help-all")


@pytest.mark.parametrize("command", SERVERS)
def test_help_all_describes_every_setting_under_a_heading(help_of, monkeypatch, command):
    short, full = help_of(command, "--help"), help_of(command, "--help-all")
    module, arguments = import_module(f"ztransport.cli.{command}"), {}
    monkeypatch.setattr(
        module,
        "run_with_settings",
        lambda _name, _body, table, *_, common, **__: arguments.update(table=table, common=common),
    )
    module.main([])
    flags = {one.name: one.flag for one in arguments["table"]}
    assert described(full) == set(flags.values())
    assert "\nOptions:" not in full
    assert described(short) == {flags[name] for name in arguments["common"]}
    assert described(short) >= {one.flag for one in arguments["table"] if one.required}
    assert "--help-all" in short


@pytest.mark.parametrize("command", SERVERS)
def test_help_on_a_wide_terminal_names_every_option_in_two_screens(help_of, monkeypatch, command):
    monkeypatch.setenv("COLUMNS", "200")
    short = help_of(command, "--help")
    assert set(re.findall(r"--[\w-]+", short)) >= described(help_of(command, "--help-all"))
    assert len(short.splitlines()) <= 48


@pytest.mark.parametrize("group", ["access", "audit", "certs", "tls", "tokens", "users"])
def test_a_list_of_commands_cuts_no_description_off(group, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    app([group, "-h"], standalone_mode=False)
    _, commands = capsys.readouterr().out.split("Commands:")
    assert "..." not in commands
