"""Control characters of a member's host or of a certificate reached the terminal of commands."""

from __future__ import annotations

from pathlib import Path

from typer.testing import CliRunner

from ztransport import cli
from ztransport.certs import create_authority
from ztransport.cli import members
from ztransport.cluster._base import Member

ESCAPES = "\x1b]0;title\x07\x1b[2J\t\n\u202e"


def test_no_column_of_members_has_control_characters() -> None:
    member = Member(ESCAPES, f"{ESCAPES}:26502", "alive", 7, 0, {ESCAPES: ESCAPES.encode()})
    shown = members.table([member]).splitlines()
    assert len(shown) == 2
    assert all(line.isprintable() for line in shown)
    told = members.line("joined", member).split("\t")
    assert len(told) == 3
    assert all(field.isprintable() for field in told)


def test_a_long_host_name_is_shown_whole() -> None:
    address = f"broker-0.{'x' * 60}.svc.cluster.local:26502"
    assert members.line("left", Member("a", address, "left", 7, 0, {})).endswith(f"\t{address}")


def test_names_in_certificates_are_shown_printable(tmp_path: Path) -> None:
    names = [f"urn://{ESCAPES[:-1]}"]  # a URI is ASCII
    chain, key = create_authority(ESCAPES).issue(names).write(tmp_path, "a")
    for command in (("certs", "show", str(chain)), ("tls", "check", str(chain), str(key))):
        shown = CliRunner().invoke(cli.app, command).stdout
        assert "title" in shown
        assert all(line.isprintable() for line in shown.split("\n"))
