"""A member process's control protocol: commands on standard input, events on standard output.

kinship's environment imports this too, so it may use only the standard library.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class Spec:
    """A member's settings, which it gets as a JSON argument."""

    name: str
    port: int
    seeds: list[str]
    size: int
    key: str


def spec() -> Spec:
    """Parse this process's settings from its first argument."""
    return Spec(**json.loads(sys.argv[1]))


def say(fact: str, **more: Any) -> None:
    """Print one event as JSON, with the time of the machine's monotonic clock."""
    line = json.dumps({"fact": fact, "at": time.monotonic(), **more})
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


class Orders:
    """Reads the parent process's commands, one word per line."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    @classmethod
    async def open(cls) -> Orders:
        """Read standard input without blocking the loop."""
        reader = asyncio.StreamReader()
        loop = asyncio.get_running_loop()
        await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
        return cls(reader)

    async def next(self) -> str:
        """Return the next command, or ``end`` if the parent has closed the pipe."""
        line = await self._reader.readline()
        return line.decode().strip() or "end"
