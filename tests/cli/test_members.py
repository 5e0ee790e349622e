"""`ztransport members`: its output and its options."""

from __future__ import annotations

import logging
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Literal

import pytest
import trio

import ztransport as zt
from tests.support.commands import ztransport
from tests.support.waiting import until
from ztransport._cluster.views import Member
from ztransport.certs import create_authority
from ztransport.cli import members

KEY = bytes(range(32))


def observer(*seeds: str) -> members.Observer:
    return members.Observer(
        seeds=seeds,
        cluster="tests",
        protocol="zt/1",
        key=KEY,
        sealing=None,
        transport="udp",
        listen="127.0.0.1:0",
        tls=None,
    )


def test_the_member_table_has_aligned_columns_and_sanitized_truncated_values() -> None:
    shown = members.table(
        [
            Member("a", "127.0.0.1:1", "alive", 7, 0, {"role": b"broker", "raw": b"\x1b[2J\xff"}),
            Member("long" * 20, "[::1]:65535", "suspect", 7, 12, {}),
        ]
    ).splitlines()
    assert shown[0].split() == list(members.HEADERS)
    assert shown[1].endswith("role=broker raw=·[2J�")
    assert shown[2].startswith("longlonglonglonglonglonglonglon…")
    assert shown[1].index("alive") == shown[2].index("suspect")


async def test_the_live_table_shows_a_member_joining_and_leaving() -> None:
    shown: list[str] = []
    send, receive = trio.open_memory_channel[str](100)

    def show(text: str) -> None:
        send.send_nowait(text)

    opened = zt.open_node("127.0.0.1:0", cluster="tests", node_id="a", tls=None)
    async with opened as node, trio.open_nursery() as nursery:
        async with zt.open_cluster(node, key=KEY):
            seen = observer(node.address)
            nursery.start_soon(lambda: members.watch(seen, show, "table"))
            async for text in receive:
                shown.append(text)
                if "\na  " in text:
                    break
        async for text in receive:
            if " left " in text:
                break
        nursery.cancel_scope.cancel()
    assert "role=observer" in shown[0]


@pytest.mark.slow
async def test_members_prints_one_line_per_membership_change_if_stdout_is_not_a_terminal() -> None:
    opened = zt.open_node("127.0.0.1:0", cluster="tests", node_id="a", tls=None)
    async with opened as node:
        program = "from ztransport.cli import main; main()"
        command = [sys.executable, "-c", program, "members", str(node.address)]
        command += ["--cluster", "tests", "--sealing", "none"]
        watching = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
        assert watching.stdout is not None
        output = b""
        try:
            async with zt.open_cluster(node, sealing="none"):
                while b"joined\ta\t" not in output:
                    output += await watching.stdout.receive_some()
            while b"left\ta\t" not in output:
                output += await watching.stdout.receive_some()
        finally:
            watching.kill()
            await watching.wait()
    lines = [line.split("\t") for line in output.decode().splitlines()]
    assert [len(line) for line in lines] == [3] * len(lines)
    assert lines[0][0] == "joined"
    assert lines[0][1].startswith("observer-")
    address = str(node.address)
    assert [line for line in lines if line[1] == "a"] == [
        ["joined", "a", address],
        ["left", "a", address],
    ]


@pytest.mark.slow
async def test_the_members_command_is_no_member_and_leaves_at_sigterm(caplog) -> None:
    caplog.set_level(logging.INFO, "ztransport.members")
    # Nobody is declared dead because the machine is busy.
    patient = zt.ClusterSettings(failure_timeout_ms=600_000)
    opened = zt.open_node("127.0.0.1:0", cluster="tests", node_id="a", tls=None)
    async with opened as node, zt.open_cluster(node, sealing="none", settings=patient) as cluster:
        events = cluster.events()
        command = [sys.executable, "-m", "ztransport", "members", node.address]
        command += ["--cluster=tests", "--sealing=none"]
        watching = await trio.lowlevel.open_process(command, stdout=subprocess.PIPE)
        assert watching.stdout is not None
        try:
            output = b""
            while b"joined\ta\t" not in output:
                output += await watching.stdout.receive_some()
            await until(lambda: re.search("observer-.* joined", caplog.text))
            assert [member.name for member in cluster.members] == ["a"]
            watching.terminate()
            assert await watching.wait() == -signal.SIGTERM
        finally:
            watching.kill()
            await watching.wait()
            await watching.stdout.aclose()
        await until(lambda: re.search("observer-.* left", caplog.text))
        await cluster.leave()
        assert [event async for event in events] == []


@pytest.mark.slow
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe"])
async def test_the_once_option_prints_the_member_table_and_exits(
    protocol: Literal["zt/1", "zeebe"],
) -> None:
    both: tuple[Literal["zt/1", "zeebe"], ...] = ("zt/1", "zeebe")
    address = "127.0.0.1:0"
    opened = zt.open_node(address, cluster="tests", node_id="a", tls=None, protocols=both)
    async with opened as node, zt.open_cluster(node, sealing="none", protocol=protocol):
        program = "from ztransport.cli import main; main()"
        command = [sys.executable, "-c", program, "members", str(node.address)]
        command += ["--cluster", "tests", "--sealing", "none", "--protocol", protocol, "--once"]
        ended = await trio.run_process(command, capture_stdout=True)
        lines = ended.stdout.decode().splitlines()
        assert lines[1].startswith("a  ")
        assert "observer-" in lines[2]


def test_a_key_file_holds_32_raw_bytes_or_64_hexadecimal_digits(tmp_path: Path) -> None:
    file = tmp_path / "key"
    for content in (KEY, KEY.hex().encode() + b"\n"):
        file.write_bytes(content)
        assert members.read_key(file) == KEY
    file.write_text("no key")
    with pytest.raises(zt.ConfigurationError, match="64 hexadecimal digits"):
        members.read_key(file)


async def test_the_once_option_fails_and_names_the_seed_address_if_no_member_answers(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(members, "ANSWER_SECONDS_MAX", 0.0)
    with pytest.raises(zt.ConnectFailed, match=r"at 127\.0\.0\.1:1: check"):
        await members.watch(observer("127.0.0.1:1"), print, "once")


@pytest.mark.slow
def test_the_members_command_requires_a_key_file_or_an_explicit_opt_out_of_encryption() -> None:
    program = "from ztransport.cli import main; main()"
    command = [sys.executable, "-c", program, "members", "127.0.0.1:1", "--cluster", "tests"]
    ended = subprocess.run(command, check=False, capture_output=True, text=True)
    assert ended.returncode == 2
    assert "--key-file FILE, or --sealing none" in ended.stderr


# Terminal control sequences, which must not reach the output from a member or a certificate.


ESCAPES = "\x1b]0;title\x07\x1b[2J\t\n\u202e"


def test_the_members_command_prints_no_control_characters_in_any_column() -> None:
    member = Member(ESCAPES, f"{ESCAPES}:26502", "alive", 7, 0, {ESCAPES: ESCAPES.encode()})
    shown = members.table([member]).splitlines()
    assert len(shown) == 2
    assert all(line.isprintable() for line in shown)
    fields = members.line("joined", member).split("\t")
    assert len(fields) == 3
    assert all(field.isprintable() for field in fields)


def test_a_line_for_other_programs_has_the_members_whole_name() -> None:
    name = "n" * 255
    assert members.line("left", Member(name, "a:1", "left", 7, 0, {})) == f"left\t{name}\ta:1"


def test_a_members_long_host_name_is_printed_without_truncation() -> None:
    address = f"broker-0.{'x' * 60}.svc.cluster.local:26502"
    assert members.line("left", Member("a", address, "left", 7, 0, {})).endswith(f"\t{address}")


def test_control_characters_in_certificate_names_are_not_printed(tmp_path: Path) -> None:
    names = [f"urn://{ESCAPES[:-1]}"]  # a URI is ASCII
    chain, key = create_authority(ESCAPES).issue(names).write(tmp_path, "a")
    for command in (("certs", "show", str(chain)), ("tls", "check", str(chain), str(key))):
        shown = ztransport(*command).stdout
        assert "title" in shown
        assert all(line.isprintable() for line in shown.split("\n"))


@pytest.mark.slow
async def test_the_members_command_joins_a_cluster_whose_key_was_rotated(tmp_path: Path) -> None:
    (tmp_path / "key").write_bytes(KEY)
    opened = zt.open_node("127.0.0.1:0", cluster="tests", node_id="rotated", tls=None)
    async with opened as node, zt.open_cluster(node, key=KEY[::-1]) as cluster:
        await cluster.rotate_key(KEY)
        options = ["--cluster=tests", f"--key-file={tmp_path}/key", "--key-epoch=1", "--once"]
        command = [sys.executable, "-m", "ztransport", "members", node.address, *options]
        assert b"rotated" in (await trio.run_process(command, capture_stdout=True)).stdout
