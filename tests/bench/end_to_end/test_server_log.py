"""The user sees the end of the server's standard error, and no record holds it."""

import logging
import subprocess
import sys
from pathlib import Path

import pytest

import ztransport_bench
from tests.support.backends import TrioBackend, pair
from ztransport_bench.host import logs
from ztransport_bench.host.errors import BenchError
from ztransport_bench.servers.node_server import Failures

SERVERS = """
import logging, os, sys

def crashes_behind_a_proxy(node):
    if os.environ["BENCH_VARIANT"].startswith("proxy"):
        logging.error("[/red] \\x1b]0;title\\x07 hunter2 s3cret")
        os._exit(1)
    print("a long banner " * 20, file=sys.stderr)
    node.handle("place", lambda _: b"")

def gives_up(node):
    logging.error("no database")
    sys.exit(1)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(SERVERS)
    monkeypatch.chdir(tmp_path)


def test_the_log_of_a_skipped_variant_is_printed_once_as_text_and_never_stored():
    words = "--servicer mine:crashes_behind_a_proxy --method put --method place --directory run"
    words += " --variant tls,proxy-tls:relay --blocks 1 --seconds 0.1 --in-flight 1 --rate 200"
    command = [sys.executable, "-m", "ztransport", "bench", "run", "--metadata=token=s3cret"]
    done = subprocess.run([*command, *words.split()], capture_output=True, text=True, check=False)
    assert "Skipped proxy-tls:relay" in done.stdout, done.stderr
    assert "ends with:\n  ERROR:root:[/red] ·]0;title· hunter2 ...\n" in done.stderr
    assert (done.stdout + done.stderr).count("hunter2") == 1
    assert not [file for file in Path("run").iterdir() if "hunter2" in file.read_text()]
    assert "--method put is left out" in done.stderr


def test_the_log_of_a_failed_trial_is_printed(capsys):
    with pytest.raises(BenchError, match="SystemExit"):
        ztransport_bench.measure(servicer="mine:gives_up", method="place")
    assert capsys.readouterr().err.count("no database") == 1


async def test_one_way_messages_that_no_handler_takes_are_named(monkeypatch, capsys):
    monkeypatch.setattr(logging.root, "handlers", [])
    monkeypatch.setattr(logging.getLogger("ztransport"), "handlers", [Failures(Path("failure"))])
    async with pair(TrioBackend()) as (server, peer):
        server.handle("place", lambda _: b"")
        await peer.send("copy", b"")
        await peer.request("place", b"")
    assert "one-way messages on 'copy'" in capsys.readouterr().err


def test_only_the_end_of_a_huge_log_is_read():
    with Path("log").open("wb") as log:
        log.seek(2**36)
        log.write(b"\n\x1b[31magain\x1b[0m\nagain\n\xff last")
    first, *others = logs.last_lines(logs.tail(Path("log")))
    Path("log").unlink()
    assert (len(first) < 500, others) == (True, ["again", "\ufffd last"])


def test_the_earlier_codes_log_is_named_and_shown_only_if_it_differs():
    assert logs.format_logs("", "") == ""
    assert "--before" not in logs.format_logs("same", "same")
    assert (
        logs.format_logs("", "old") == "With the code of --before, standard error ends with:\n  old"
    )
