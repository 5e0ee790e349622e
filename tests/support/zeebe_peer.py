"""A Java process that runs Zeebe's own messaging classes."""

from __future__ import annotations

import queue
import subprocess
import threading
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
import trio

import ztransport as zt

BUILT = Path(__file__).parents[2] / "target" / "interop"

CLUSTER = "zeebe-cluster"

ANSWER_SECONDS_MAX: Final = 55.0


class ZeebePeer:
    """The Java process, which replies to each command line with one line."""

    def __init__(self, arguments: list[str], errors: Path) -> None:
        java = (BUILT / "java").read_text().strip()
        self._errors = errors
        classes = f"{BUILT / 'classes'}:{BUILT / 'jars'}/*"
        options = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "--enable-native-access=ALL-UNNAMED"]
        with errors.open("wb") as log:
            self.process = subprocess.Popen(
                [java, *options, "-cp", classes, "ZeebePeer", *arguments],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self._lines: queue.Queue[str] = queue.Queue()
        self._reader = threading.Thread(target=self._read)
        self._reader.start()
        word, _, self.address = self._line().partition(" ")
        assert word == "ready"

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(line.strip())
        self._lines.put("")

    def _line(self) -> str:
        line = self._lines.get(timeout=ANSWER_SECONDS_MAX)
        assert line, f"the Java peer ended: {self._errors.read_text()[-2000:]}"
        return line

    def ask(self, line: str) -> str:
        assert self.process.stdin is not None
        self.process.stdin.write(line + "\n")
        self.process.stdin.flush()
        return self._line()

    async def do(self, *words: object) -> str:
        """Send a command to the Java process and return its reply, without blocking the loop."""
        return await trio.to_thread.run_sync(self.ask, " ".join(map(str, words)))

    def end(self) -> None:
        self.process.kill()
        self._reader.join()
        with self.process:
            pass


@dataclass
class Pair:
    """A running Zeebe peer, and the settings for nodes that can talk to it."""

    zeebe: ZeebePeer
    compression: Any
    tls: zt.TLSConfig | None

    def open(
        self, address: str | None = "127.0.0.1:0", limits: zt.Limits | None = None
    ) -> AbstractAsyncContextManager[zt.Node]:
        return zt.open_node(
            address,
            cluster=CLUSTER,
            node_id="ours",
            tls=self.tls,
            limits=limits,
            protocols=("zt/1", "zeebe"),
            zeebe_compression=self.compression,
            expose_errors=True,
            drain_timeout=0.0,
        )


def start(tmp_path: Path, compression: str, files: list[str]) -> ZeebePeer:
    if not (BUILT / "java").exists():
        missing = BUILT / "missing"
        reason = (
            missing.read_text().strip() if missing.exists() else "run make test-all to build it"
        )
        pytest.skip(f"no Java peer: {reason}")
    return ZeebePeer([CLUSTER, compression, *files], tmp_path / "java.log")
