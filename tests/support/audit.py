"""Audit logs with known content, and their keys."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from typer.testing import CliRunner

import ztransport as zt
from ztransport import cli
from ztransport.edge import Call, Caller
from ztransport.edge.audit import AuditLog
from ztransport.edge.audit._signed_log import SigningKey

PAYMENTS = Caller("payments", "client", "token")

SECRET = "do-not-write-this"


@pytest.fixture
def key(tmp_path: Path) -> SigningKey:
    made = SigningKey("edge-1", Ed25519PrivateKey.generate())
    made.write(tmp_path / "audit.key")
    return made


@pytest.fixture
def folder(tmp_path: Path, key: SigningKey) -> Path:
    return tmp_path / "log"


def opened(folder: Path, **choices: Any) -> AuditLog:
    return AuditLog(folder, folder.parent / "audit.key", **choices)


@asynccontextmanager
async def connected_peer() -> AsyncIterator[zt.Peer]:
    async with (
        zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as a,
        zt.open_node(None, cluster="c", node_id="b", tls=None) as b,
    ):
        yield await b.connect(a.address)


async def succeed(call: Call) -> bytes:
    return b""


def call_of(peer: zt.Peer, name: str = "CompleteJob", **more: Any) -> Call:
    headers = {"authorization": f"Bearer {SECRET}".encode()}
    more = {"caller": PAYMENTS, "resource": "pay", **more}
    return Call(f"gateway_protocol.Gateway/{name}", SECRET.encode(), headers, peer, **more)


async def write(folder: Path, count: int, **choices: Any) -> None:
    """Write an audit log of ``count`` calls, reopening it halfway as a restarted edge does."""
    async with connected_peer() as peer:
        for part in (count // 2, count - count // 2):
            async with opened(folder, **choices) as log:
                for _ in range(part):
                    await log(call_of(peer), succeed)


def files_of(folder: Path) -> list[Path]:
    return sorted(folder.glob("*.jsonl"))


def lines_of(folder: Path) -> list[dict[str, Any]]:
    texts = [path.read_text() for path in files_of(folder)]
    return [json.loads(line) for line in "".join(texts).splitlines()]


def run(*arguments: object) -> str:
    """Run `ztransport audit` in this process and return its output, or raise its exception."""
    result = CliRunner().invoke(cli.app, ["audit", *map(str, arguments)])
    if result.exception is not None:
        raise result.exception
    return result.output.strip()
