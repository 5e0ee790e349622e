"""`--servicer` on a node: the user's whole server, with its start-up and its tasks."""

from pathlib import Path

import pytest

import ztransport_bench
from ztransport_bench.host.errors import BenchError, HandlerError
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings
from ztransport_bench.servers import start_up

SHORT = {"blocks": 1, "seconds": 0.2, "variant": "tls", "in_flight": 4, "rate": 200}
SHORT |= {"method": "orders.place"}
SERVICERS = """
import asyncio, contextlib, os, pathlib, threading, time, trio

VARIANT = os.environ["BENCH_VARIANT"]

def place(message):
    pathlib.Path(f"{message.subject}-{VARIANT}").touch()

@contextlib.asynccontextmanager
async def on_trio(node):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        node.handle("orders.place")(place)
        node.handle("echo", lambda _: b"not an echo")
        yield
        pathlib.Path(f"closed-{VARIANT}").touch()

async def on_asyncio(node):
    threading.Thread(target=threading.Event().wait).start()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(asyncio.Event().wait())
        node.handle_prefix("orders", place)
        yield
        pathlib.Path(f"closed-{VARIANT}").touch()

def on_grpc(server):
    import grpc
    async def echo(request, _):
        return request
    methods = {"place": grpc.unary_unary_rpc_method_handler(echo)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("orders", methods)])

async def meets_the_others(node):
    pathlib.Path(f"begun-{VARIANT}").touch()
    while VARIANT != "check" and len(list(pathlib.Path().glob("begun-*"))) < 3:
        await asyncio.sleep(0.01)
    node.handle("orders.place", place)

def fails(node):
    raise OSError("no database")

def starts_once(node):
    os.mkdir("data")
    node.handle("orders.place", place)

async def task_fails(node):
    async def write():
        while not os.path.exists("orders.place-tls"):
            await trio.sleep(0.01)
        raise OSError("disk full")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        node.handle("orders.place", place)
        yield

def delivers_itself(node):
    node.handle("orders.place", place)
    node.handle_stream("pull", lambda stream: trio.sleep_forever())

def only_in_the_trial(node):
    if VARIANT == "check":
        node.handle("orders.place", place)

def takes_everything(node):
    node.handle_prefix("", place)

def handler_fails(node):
    node.handle("orders.place", lambda _: {}["total"])

async def waits(node):
    await asyncio.Event().wait()
    yield

def blocks(node):
    time.sleep(99)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(SERVICERS)
    monkeypatch.chdir(tmp_path)


@pytest.mark.sample("None-trio")
@pytest.mark.parametrize(
    ("pattern", "loop"), [(None, "trio"), ("cluster", "asyncio"), ("publish", "trio")]
)
def test_a_servicer_with_endless_tasks_is_measured_and_closed(pattern, loop):
    runs = ztransport_bench.measure(servicer=f"mine:on_{loop}", pattern=pattern, **SHORT)
    assert runs.summary().scenes[0].title.endswith(f"under {loop}")
    assert not any(window["errors"] for window in runs.run.windows)
    assert {"orders.place-tls", "closed-check", "closed-tls"} <= set(map(str, Path().iterdir()))


@pytest.mark.sample("on_grpc-orders.place-grpc")
@pytest.mark.parametrize(
    ("name", "method", "pattern"),
    [("on_grpc", "orders.place", "grpc"), ("on_asyncio", "orders/Place", "request")],
)
def test_the_servicer_decides_the_protocol_if_its_methods_name_misleads(name, method, pattern):
    Path("orders").mkdir()
    runs = ztransport_bench.measure(servicer=f"mine:{name}", **SHORT | {"method": method})
    assert runs.run.manifest["scenario"]["custom"]["pattern"] == pattern


def test_slow_start_ups_overlap_and_are_announced(monkeypatch):
    monkeypatch.setattr(start_up, "SLOW_S", 0)
    monkeypatch.setattr(start_up, "ANNOUNCE_S", 0)
    settings = Settings(servicer="mine:meets_the_others", **SHORT | {"variant": "plain,tls"})
    lines = []
    Job(settings, "run").run(lines.append)
    assert lines[0] == "waiting for the start-up of mine:meets_the_others, for up to 180 s"
    assert any(line.endswith("s at first") for line in lines)


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("fails", "OSError: no database.*in fails"),
        ("starts_once", "FileExistsError.*BENCH_VARIANT"),
        ("task_fails", "OSError: disk full.*in write"),
        ("handler_fails", "KeyError: 'total'"),
    ],
)
def test_a_servicers_failure_stops_the_run_with_its_cause(name, shown):
    with pytest.raises(HandlerError, match=f"(?s)^--servicer mine:{name} failed: {shown}"):
        ztransport_bench.measure(servicer=f"mine:{name}", **SHORT)


@pytest.mark.parametrize("name", ["waits", "blocks"])
def test_a_start_up_that_hangs_is_shown_where_it_waits(name, monkeypatch):
    monkeypatch.setattr(start_up, "START_S_MAX", 1)
    monkeypatch.setattr(start_up, "wait_s", lambda _: 60)
    with pytest.raises(HandlerError, match=rf"(?s)within 1 s: .*yield.*line \d+, in {name}"):
        ztransport_bench.measure(servicer=f"mine:{name}", **SHORT)


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ({"method": "typo", "loop": "trio"}, "no handler for typo; check --method"),
        ({"method": None}, "needs --method SUBJECT"),
        ({"handler": "mine:place"}, "leave out --handler"),
        ({"method": "zt/ping", "pattern": "request"}, "would never reach mine:on_trio"),
        ({"method": "grpc.health.v1.Health/Check", "variant": "edge"}, "by the edge itself"),
    ],
)
def test_a_servicers_wrong_settings_name_the_remedy(given, cause):
    with pytest.raises(BenchError, match=cause):
        ztransport_bench.measure(servicer="mine:on_trio", **SHORT | given)


@pytest.mark.parametrize(
    ("name", "cause"),
    [("delivers_itself", "serves the stream 'pull'"), ("only_in_the_trial", "no handler for")],
)
def test_the_ready_made_queue_does_not_stand_in_for_a_servicer(name, cause):
    with pytest.raises(BenchError, match=cause):
        ztransport_bench.measure(servicer=f"mine:{name}", pattern="publish", **SHORT)


def test_a_servicer_in_a_cluster_gets_the_subjects_of_the_ready_made_broker():
    given = SHORT | {"method": "publish", "pattern": "cluster", "loop": "trio"}
    ztransport_bench.measure(servicer="mine:takes_everything", **given)
    assert Path("publish-tls").exists()
