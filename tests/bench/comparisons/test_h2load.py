"""The harness of the gRPC comparisons, with the real h2load."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

import ztransport.sync as zt
from comparisons import h2load
from ztransport_bench import record
from ztransport_bench.host.processes import BenchError

pytestmark = pytest.mark.skipif(not shutil.which("h2load"), reason="install nghttp2-client")


@pytest.fixture
def url() -> Iterator[str]:
    settings = {"cluster": "c", "node_id": "n", "tls": None, "protocols": ("zt/1", "grpc")}
    with zt.open_node("127.0.0.1:0", **settings) as node:
        node.handle("a.B/Echo", lambda message: message.payload)
        yield f"http://{node.address}/a.B"


def test_a_saved_h2load_record_reproduces_its_table_and_contains_no_auth_token(
    url: str, tmp_path: Path
) -> None:
    harness = h2load.Harness(tmp_path, seconds=0.5, rounds=1)
    load = h2load.Load(f"{url}/Echo", [os.getpid()], b"abc", 3, authorization="secret")
    harness.compare({h2load.Cell("echo", name): load for name in ("first", "second")})
    assert all(one.count > 0 and one.server_cpu_s for (one,) in harness.samples.values())
    record.write(path := tmp_path / "record.json", found := harness.record(["compare"]))
    assert h2load.table(record.read(path)) == h2load.table(found)
    assert len(h2load.table(found).splitlines()) == 4
    assert "secret" not in path.read_text()


def test_compare_calls_a_server_factory_once_for_each_round(url: str, tmp_path: Path) -> None:
    cell, starts = h2load.Cell("echo", "node"), []

    def servers() -> nullcontext:
        starts.append(cell)
        return nullcontext({cell: h2load.Load(f"{url}/Echo", [os.getpid()], b"abc", 3)})

    harness = h2load.Harness(tmp_path, seconds=0.1, rounds=2)
    harness.compare(servers)
    assert len(starts) == len(harness.samples[cell]) == 2


def test_calls_that_end_in_a_grpc_error_are_not_counted(url: str, tmp_path: Path) -> None:
    load = h2load.Load(f"{url}/Missing", [os.getpid()], connections=1, in_flight=1)
    with pytest.raises(BenchError, match="answered"):
        h2load.Harness(tmp_path, rounds=1).compare({h2load.Cell("missing", "node"): load})


def test_a_handshake_that_never_ends_fails_the_comparison_instead_of_hanging(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(h2load, "STOP_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        load = h2load.Load(f"https://127.0.0.1:{silent.getsockname()[1]}/a.B/Echo", [os.getpid()])
        with pytest.raises(BenchError, match="did not stop"):
            h2load.Harness(tmp_path, rounds=1).compare({h2load.Cell("silent", "socket"): load})
