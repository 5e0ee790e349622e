"""gRPC clients in Go, Java and JavaScript call the guide's server, and h2spec checks it.

`make test-all` builds them. Those without a toolchain are skipped with the reason.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.pages import BLOCK
from tests.support.tools import ROOT, built

PAGE = ROOT / "docs/guide/grpc.md"
RUN_SECONDS_MAX = 50

EXPECTED_LINES = ["order 7 is packed", "order 7 is sent", "not enough coffee"]
FAILED_PRECONDITION = ("FAILED_PRECONDITION", "FailedPrecondition")

FAILURE = re.compile(r"× (?:\d+: )?(.*)\n(?:.*\n)+?\s+Actual: (.*)")
ALREADY_ENDED = re.compile(
    r"HEADERS Frame \(length:\d+, flags:0x05|DATA Frame \(length:\d+, flags:0x01|RST_STREAM Frame"
)
"""Responses that excuse an h2spec failure, because they show that the stream had already ended.

h2spec's requests are not gRPC calls, so the server answers and ends them at once. That sometimes
happens before the invalid frames arrive that h2spec expects the server to refuse.
"""

EXPECTED_FAILURES = {
    # The port also serves ZT/1, so the server answers a non-HTTP/2 preface with a ZT/1 FAULT frame
    # before it closes the connection.
    "Sends invalid connection preface",
}
"""Other h2spec cases that fail by design."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The guide's server, at the address that its clients dial."""
    folder = tmp_path_factory.mktemp("shop")
    for _, name, text in BLOCK.findall(PAGE.read_text(encoding="utf-8")):
        if name in ("shop.proto", "shop.py"):
            (folder / name).write_text(text)
    compiler = [sys.executable, "-m", "grpc_tools.protoc", "-I.", "--python_out=.", "shop.proto"]
    subprocess.run(compiler, cwd=folder, check=True)
    with subprocess.Popen(
        [sys.executable, "-u", "shop.py"], cwd=folder, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "open\n"
        yield "127.0.0.1:9000"
        process.terminate()


def run(folder: Path, *command: str) -> str:
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=RUN_SECONDS_MAX
    )
    return done.stdout + done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", ["go", "java", "javascript"])
def test_clients_in_other_languages_work_with_the_guides_server(name: str, server: str) -> None:
    folder = built(name)
    command = {
        "go": ["./client"],
        "java": ["java", "-cp", f"target/classes:{_jars(folder)}", "Client"],
        "javascript": ["node", "client.js"],
    }[name]
    lines = run(folder, *command).splitlines()
    assert lines[:2] == EXPECTED_LINES[:2], lines
    assert [line.split(" ", 1)[1] for line in lines[2:]] == EXPECTED_LINES[2:]
    assert lines[2].startswith(FAILED_PRECONDITION)


def _jars(folder: Path) -> str:
    jars = folder / "jars"
    return jars.read_text().strip() if jars.exists() else ""


@pytest.mark.slow
def test_the_server_passes_h2spec_apart_from_known_exceptions(server: str) -> None:
    host, port = server.split(":")
    output = run(built("h2spec"), "./h2spec", "-h", host, "-p", port, "-P", "/shop.Orders/Place")
    failed = {name for name, actual in FAILURE.findall(output) if not ALREADY_ENDED.match(actual)}
    assert re.search(r"145 tests, \d+ passed", output), output
    assert failed <= EXPECTED_FAILURES, output
