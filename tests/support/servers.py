"""Runs the broker and gateway commands, both with valid and with invalid options."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.support import roles
from ztransport import broker, gateway

PLAINTEXT = ("--cluster", roles.CLUSTER, "--plaintext")

START_SECONDS = 60

MAIN = {"broker": broker.main, "gateway": gateway.main}


def _storage(role: str, arguments: Sequence[str], folder: str | Path) -> list[str]:
    """Return the option that keeps a broker's store out of the checkout, if it needs one."""
    is_chosen = any(word.startswith(("--data-dir", "--in-memory")) for word in arguments)
    return [] if role != "broker" or is_chosen else [f"--data-dir={folder}/store"]


@asynccontextmanager
async def running_server(
    role: str, *arguments: str, stderr: int | None = None
) -> AsyncIterator[tuple[trio.Process, dict[str, Any]]]:
    """Start a broker or gateway process. Yield it, and the JSON line that it prints when ready."""
    with tempfile.TemporaryDirectory() as folder:
        options = [*_storage(role, arguments, folder), *arguments]
        command = [sys.executable, "-m", f"ztransport.{role}", *options]
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr
        )
        try:
            with trio.fail_after(START_SECONDS):
                announced = await _ready(process)
            yield process, announced
        finally:
            process.kill()
            await process.wait()


async def _ready(process: trio.Process) -> dict[str, Any]:
    line = b""
    assert process.stdout is not None
    while not line.endswith(b"\n"):
        part = await process.stdout.receive_some()
        assert part, "the program ended before it was ready"
        line += part
    announced: dict[str, Any] = json.loads(line)
    return announced


Refused = Callable[..., str]


@pytest.fixture
def refused(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Refused:
    """A function that runs a server command with invalid options, and returns its error output."""

    def run(role: str, *arguments: str) -> str:
        broker_of_gateway = ("--broker", "127.0.0.1:1") if role == "gateway" else ()
        with pytest.raises(SystemExit) as caught:
            MAIN[role]([*_storage(role, arguments, tmp_path), *arguments, *broker_of_gateway])
        shown = capsys.readouterr()
        assert (caught.value.code, shown.out) == (2, "")
        assert shown.err.splitlines()[-1].startswith(f"ztransport {role}: ")
        return shown.err

    return run
