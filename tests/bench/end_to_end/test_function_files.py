"""An option that names a function in a file loads that file, whatever its name."""

from pathlib import Path

import pytest

import ztransport_bench
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.testbed.hosts import Hosts

CODE = """
import queue, neighbour
from shop import neighbour as same_by_package

def handle(message):
    return queue.SimpleQueue.__name__.encode() + neighbour.REPLY

def make(number):
    return neighbour.REPLY

def setup(node):
    node.handle("put", handle)

async def client(node, connect):
    peer = await connect()
    return lambda number: peer.request("put", b"")
"""
SHORT = {"blocks": 1, "seconds": 0.2, "variant": "tls", "in_flight": 2, "rate": 200}


@pytest.fixture(autouse=True)
def shop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("shop").mkdir()
    Path("shop/__init__.py").touch()
    Path("shop/neighbour.py").write_text("REPLY = b'queued'")
    Path("shop/queue.py").write_text(CODE)


def tried(**settings):
    return Hosts.local().checked(profile_of(Settings(**settings))).custom


def test_a_handler_and_a_payload_function_may_be_in_a_file_named_like_a_loaded_module():
    work = tried(handler="shop/queue.py:handle", payload="shop/queue.py:make")
    assert (work.handler.name, work.payload_bytes) == ("queue:handle", len(b"queued"))


def test_a_servicer_and_a_client_may_be_in_such_a_file():
    runs = ztransport_bench.measure(
        servicer="shop/queue.py:setup", client="shop/queue.py:client", **SHORT
    )
    assert {row["failed"] for row in ztransport_bench.results(runs)} == {0}


def test_a_file_of_a_package_may_import_the_library_whose_name_it_has():
    Path("shop/wave.py").write_text("import wave\nassert wave.Wave_read\nhandle = lambda _: b''")
    assert tried(handler="shop/wave.py:handle").handler.name == "wave:handle"


def test_an_edit_of_such_a_file_changes_the_hash_of_the_code():
    Path("shop/queue.py").write_text("from neighbour import REPLY\nhandle = lambda _: REPLY")
    first = tried(handler="shop/queue.py:handle").handler.code
    Path("shop/neighbour.py").write_text("REPLY = b'stored'")
    assert tried(handler="shop/queue.py:handle").handler.code != first


def test_such_a_file_in_the_working_directory_hides_nothing_from_the_servers():
    Path("queue.py").write_text("handle = lambda _: b''")
    assert tried(handler="queue.py:handle").handler.name == "queue:handle"
    runs = ztransport_bench.measure(size=8, **SHORT)
    assert not any(window["errors"] for window in runs.run.windows)
