"""`--client`: the user's code as the load. `pid=`: the CPU time of a running deployment."""

import os
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from types import ModuleType

import pytest

import ztransport_bench
from tests.support.bench_budgets import ONE_RATE, summary_of, sustained
from tests.support.bench_results import in_full, result_of
from ztransport_bench import proxies
from ztransport_bench.host.cpu import Spent
from ztransport_bench.host.errors import BenchError, ClientError, HandlerError
from ztransport_bench.plan import targets, variants
from ztransport_bench.plan.config_file import read
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.report import answer, check_line
from ztransport_bench.run.window_record import list_faults
from ztransport_bench.servers import client_code
from ztransport_bench.stats import coverage
from ztransport_bench.testbed import client_trial
from ztransport_bench.testbed.deployment import Deployment
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.testbed.load_generator import Asked, Measured
from ztransport_bench.testbed.session import Session

SHORT = {"blocks": 1, "seconds": 0.4, "in_flight": 4, "rate": 200}
CODE = """
import asyncio, contextlib, os, sys, time, trio, ztransport as zt

def compute(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        pass

def setup(node):
    node.handle("get", lambda message: b"")
    node.handle("work", lambda message: compute(0.002))
    node.handle("pause", lambda message: time.sleep(max(0, 0.3 - time.monotonic() % 1)))

    @node.handle("call back")
    async def call_back(message):
        with contextlib.suppress(zt.Error):
            await message.peer.request("job", b"")

    @node.handle("order")
    def order(message):
        if int(message.payload) % 2:
            raise zt.Rejected(404, "sold out")

async def on_trio(node, connect):
    peer = await connect()
    async def call(number):
        await trio.sleep(0.005)
        await peer.request("order", b"%d" % number)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        yield call
        open(f"closed-{os.environ['BENCH_VARIANT']}", "w").close()

async def on_asyncio(node, connect):
    peer = await connect()
    async def call(number):
        await asyncio.sleep(0.005)
        await peer.request("order", b"%d" % number)
    yield call
    open(f"closed-{os.environ['BENCH_VARIANT']}", "w").close()

async def works(node, connect):
    peer = await connect()
    return lambda number: peer.request("work", b"")

def reconnects(node, connect):
    async def call(number):
        peer = await connect()
        await peer.request("get", b"")
        await peer.aclose()
    return call

async def one_at_a_time(node, connect):
    peer, lock = await connect(), trio.Lock()
    async def call(number):
        async with lock:
            await peer.request("pause", b"")
    return call

async def blocks(node, connect):
    peer = await connect()
    async def call(number):
        time.sleep(0.004)
        await peer.request("get", b"")
    return call

async def raises_later(node, connect):
    peer = await connect()
    async def call(number):
        assert number < 50, "planted fault"
        await peer.request("get", b"")
    return call

async def hangs(node, connect):
    peer = await connect()
    async def call(number):
        await peer.request("get", b"")
        await trio.Event().wait()
    return call

async def worker_raises(node, connect):
    peer = await connect()
    node.handle("job", lambda message: 1 / 0)
    return lambda number: peer.request("call back", b"")

async def never_calls(node, connect):
    await connect()
    return lambda number: trio.sleep(0)

async def calls_nothing_known(node, connect):
    peer = await connect()
    return lambda number: peer.request("unknown", b"")

async def sends_nothing_known(node, connect):
    peer = await connect()
    return lambda number: peer.send("unknown", b"")

async def returns_nothing(node, connect):
    pass

async def exits(node, connect):
    os._exit(7)

def counts(node):
    sizes = []
    node.handle("put", lambda message: sizes.append(len(message.payload)))
    node.handle("report", lambda message: b"%d %d" % (len(sizes), sum(sizes)))

async def sized(node, connect, size=7):
    peer, sent = await connect(), []
    async def call(number):
        await peer.request("put", bytes(size))
        sent.append(number)
    yield call
    stored = await peer.request("report", b"")
    assert stored == b"%d %d" % (len(sent), len(sent) * size), "the server had other jobs"
    open(f"size-{size}", "w").close()

async def asserts_at_exit(node, connect):
    yield await works(node, connect)
    assert False, "a job was lost"

def flushes(node):
    setup(node)
    yield
    raise OSError("the last flush failed")

async def outlives_its_second(node):
    setup(node)
    yield
    await trio.sleep_forever()

async def loses(node, connect):
    peer = await connect()
    async def call(number):
        await peer.request("get", b"")
        if number == 20:
            await trio.Event().wait()
    return call

async def misspells(node, connect):
    peer = await connect()
    return lambda number: peer.request("gte" if number % 3 == 2 else "get", b"")

async def swallows_its_cancellation(node, connect):
    peer = await connect()
    async def call(number):
        await peer.request("get", b"")
        while number == 20:
            try:
                await asyncio.sleep(60)
            except:
                pass
    return call

async def serve():
    async with zt.open_node("127.0.0.1:0", cluster="shop", node_id="shop", tls=None) as node:
        setup(node)
        print(node.address, flush=True)
        await trio.lowlevel.wait_readable(sys.stdin)

if __name__ == "__main__":
    trio.run(serve)
"""
SUPERVISOR = "import subprocess, sys; subprocess.run([sys.executable, 'mine.py'])"


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("mine.py").write_text(CODE)


@pytest.fixture
def shop():
    """A supervisor whose child serves: its pid, and the URL."""
    command = [sys.executable, "-c", SUPERVISOR]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        yield process.pid, f"zt://{process.stdout.readline().decode().strip()}?cluster=shop"


def measure(client, **settings):
    settings = SHORT | {"servicer": "mine:setup", "variant": "tls"} | settings
    return ztransport_bench.measure(client=f"mine:{client}", **settings)


def at_rate(runs, rate=200):
    return [row for row in ztransport_bench.results(runs) if row["offered_rate"] == rate]


def tried(client):
    hosts = Hosts.local()
    profile = profile_of(Settings(servicer="mine:setup", client=f"mine:{client}"))
    return client_trial.tried(hosts.checked(profile), hosts).custom.client


def bench(*words):
    command = [sys.executable, "-m", "ztransport", "bench", *words]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    return done.returncode, " ".join((done.stdout + done.stderr).split())


@pytest.mark.sample("trio-request")
@pytest.mark.parametrize(("loop", "pattern"), [("trio", "request"), ("asyncio", "cluster")])
def test_a_call_is_timed_until_it_returns_and_a_rejection_is_a_reply(loop, pattern):
    runs = measure(f"on_{loop}", pattern=pattern)
    (row,) = at_rate(runs)
    assert row["p50_us"] >= 5_000
    assert (row["failed"], row["rejected"] / row["offered"]) == (0, pytest.approx(0.5, abs=0.1))
    both_us = row["client_cpu_us_per_message"] + row["server_cpu_us_per_message"]
    assert both_us == pytest.approx(row["cpu_us_per_message"], rel=0.2)
    assert "The load generator is your client" in in_full(runs._result)
    assert Path("closed-tls").exists()


def test_a_client_may_open_and_close_a_connection_for_each_call():
    (row,) = at_rate(measure("reconnects", rate=50), 50)
    assert (row["failed"], row["unfinished"], row["offered"] > 0) == (0, 0, True)


def test_a_pause_counts_for_every_call_that_was_due():
    (row,) = at_rate(measure("one_at_a_time", in_flight=1, seconds=2.5))
    assert row["unbroken_p99_us"] > 240_000


def test_a_client_that_cannot_keep_up_is_named_and_the_check_cannot_tell():
    options = "--variant=tls --rate=500 --p99=100ms --in-flight=8 --blocks=1 --seconds=1 --check"
    code, text = bench("run", "--servicer=mine:setup", "--client=mine:blocks", *options.split())
    assert (code, "The limit was your client, mine:blocks" in text) == (3, True), text


@pytest.mark.parametrize("custom", [{}, {"client": {"name": "jobs:client"}}])
def test_a_clients_late_calls_are_no_sign_of_a_busy_machine(custom):
    late = {"valid": False, "reasons": ["generator-bound: send delay p99 3.0 ms > 2 ms"]}
    load = sustained(1_000, 19) | late
    result = result_of(summary_of(ONE_RATE, load, change=lambda one: one | late, custom=custom))
    text = " ".join(f"{answer.of(result)} {check_line.of(result)}".split())
    assert "Check cannot tell" in text
    assert ("The machine was busy" in text) == ("was not quiet" in text) == (not custom)
    assert ("client started calls late" in text) == ("jobs:client, blocks" in text) == bool(custom)


@pytest.mark.parametrize(
    ("client", "cause"),
    [
        ("hangs", r"(?s)a call never returned.*lost its message.*trio.Event\(\).wait"),
        ("worker_raises", "ZeroDivisionError"),
        ("never_calls", "its calls never reach the server"),
        ("calls_nothing_known", "NoHandler"),
        ("returns_nothing", "it must return or yield an async function"),
        ("setup", r"takes 1 positional argument.*define it as client\(node, connect\)"),
        ("exits", "it ended with status 7"),
        ("missing", "mine has no missing"),
    ],
)
def test_the_trial_names_a_faulty_client(client, cause):
    with pytest.raises(ClientError, match=cause) as raised:
        tried(client)
    assert str(raised.value).startswith(f"--client mine:{client} failed: ")


def test_an_exception_after_the_trial_stops_the_run():
    with pytest.raises(ClientError, match="AssertionError: planted fault"):
        measure("raises_later")


def checked(client, *options, servicer="setup"):
    server = [f"--servicer=mine:{servicer}", "--variant=tls"] if servicer else []
    short = [f"--{name.replace('_', '-')}={value}" for name, value in SHORT.items()]
    return bench("run", f"--client=mine:{client}", *server, *short, "--check", *options)


@pytest.mark.sample("works-flushes-OSError: the last flush failed")
@pytest.mark.parametrize(
    ("client", "servicer", "error"),
    [
        ("asserts_at_exit", "setup", "AssertionError: a job was lost"),
        ("works", "flushes", "OSError: the last flush failed"),
    ],
)
def test_an_exception_after_yield_fails_the_check_with_its_traceback(client, servicer, error):
    code, text = checked(client, servicer=servicer)
    assert (code, "Traceback" in text, error in text) == (1, True, True), text
    assert "Check failed: your code raised an exception after its load." in text


def test_the_cancellation_of_a_slow_teardown_is_no_failure():
    assert at_rate(measure("works", servicer="mine:outlives_its_second", loop="trio"))


def test_a_call_that_never_returns_is_a_failed_message_and_no_exception():
    code, text = checked("loses")
    assert (code, "Check failed: messages failed" in text) == (1, True), text
    assert "Messages were lost, so their calls never returned" in text
    assert "exception" not in text


def test_a_misspelt_subject_is_named_and_not_blamed_on_the_load():
    code, text = checked("misspells")
    assert (code > 0, "NoHandler" in text, "gte" in text) == (True, True, True), text
    assert "less load" not in text


def test_a_call_that_swallows_its_cancellation_is_shown_where_it_waits():
    with pytest.raises(ClientError, match=r"(?s)ignored its cancellation.*asyncio.sleep\(60\)"):
        measure("swallows_its_cancellation")


def test_a_target_that_answers_no_call_has_figures_but_the_check_cannot_tell(shop):
    code, text = checked("sends_nothing_known", f"--target=shop={shop[1]}", servicer=None)
    assert (code, "Page: " in text) == (3, True), text
    assert "No call to shop was answered or acknowledged" in text
    assert "No message failed" not in text


def test_each_size_has_a_client_and_a_server_of_its_own():
    runs = measure("sized", servicer="mine:counts", sizes="16,4KiB", blocks=2, seconds=0.2)
    rows = at_rate(runs)
    assert [(row["payload_bytes"], row["failed"]) for row in rows] == [(16, 0), (4096, 0)]
    for window in runs.run.windows:
        if window["variant"] == "tls" and window["count"]:
            assert window["workload"] == f"custom-{window['bytes'] // window['count']}"
    assert {path.name for path in Path().glob("size-*")} == {"size-16", "size-4096"}
    assert "calls of mine:sized, 16 B to 4 KiB" in str(ztransport_bench.answer(runs))


@pytest.mark.sample("None-7")
@pytest.mark.parametrize(("given", "sent"), [(None, 7), (64, 64)])
def test_a_clients_default_size_holds_unless_one_is_given(given, sent):
    (row,) = at_rate(measure("sized", servicer="mine:counts", size=given))
    assert (row["payload_bytes"], Path(f"size-{sent}").exists()) == (given, True)


def test_a_size_is_refused_for_a_client_that_cannot_take_it():
    with pytest.raises(ClientError, match="has no parameter `size`"):
        measure("works", size=64)


@pytest.mark.sample("cluster")
@pytest.mark.parametrize("pattern", ["request", "cluster"])
def test_one_way_messages_that_the_servicer_drops_stop_the_run(pattern):
    with pytest.raises(HandlerError, match=r"messages on 'unknown' from .* are dropped"):
        measure("sends_nothing_known", pattern=pattern)


def test_a_client_is_the_same_until_its_own_code_changes():
    first = tried("on_asyncio")
    assert (first.loop, first.busy_s + first.waits_s >= 0.005) == ("asyncio", True)
    Path("mine.py").write_text(CODE.replace("sold out", "none is left"))
    assert tried("on_asyncio").own_code == first.own_code
    Path("mine.py").write_text(CODE.replace("asyncio.sleep(0.005)", "asyncio.sleep(0)"))
    assert tried("on_asyncio").own_code != first.own_code


SETTINGS = """
import dataclasses, os, helpers

BODY, MIX, IS_DURABLE = os.urandom(64), {"put": (1, 1, 2)}, True

@dataclasses.dataclass
class Jobs:
    size: int
    RETRIES = 3

    def client(self, node, connect, wait=5):
        return BODY, MIX, IS_DURABLE, helpers.make

def setup(node):
    return "served"

client = Jobs(100).client
"""


@pytest.mark.parametrize(
    ("old", "new", "differs"),
    [
        ("def setup", "\n\ndef serve", False),
        ("urandom(64)", "urandom(65)", True),
        ("(1, 1, 2)", "(1, 2, 2)", True),
        ("True", "False", True),
        ("Jobs(100)", "Jobs(200)", True),
        ("RETRIES = 3", "RETRIES = 4", True),
        ("wait=5", "wait=6", True),
        ("made", "made anew", True),
    ],
)
def test_a_clients_hash_covers_its_settings_but_not_random_bytes(monkeypatch, old, new, differs):
    def loaded(name, text):
        module = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, module)
        module.__file__ = str(Path(f"{name}.py").resolve())
        exec(compile(text, "<cell>", "exec"), vars(module))
        return module

    hashes = set()
    for edit in (str, lambda text: text.replace(old, new)):
        loaded("helpers", edit("def make():\n    return 'made'"))
        hashes.add(client_code.fingerprint(loaded("jobs", edit(SETTINGS)).client, "jobs"))
    assert len(hashes) == 1 + differs


def test_a_targets_cpu_time_needs_its_pid_and_compare_needs_one_client(shop):
    pid, url = shop
    settings = {"blocks": 1, "seconds": 0.5, "rate": 100}
    named = {"tls": {"url": url, "pid": [pid]}, "unknown": url}
    runs = ztransport_bench.measure(target=named, client="mine:works", directory="a", **settings)
    known, unknown = at_rate(runs, 100)
    assert 1_900 < known["server_cpu_us_per_message"] < 4_000
    assert (unknown["server_cpu_us_per_message"], unknown["cpu_us_per_message"]) == (None, None)
    assert unknown["client_cpu_us_per_message"] > 0

    ztransport_bench.measure(target=named, method="work", directory="b", **settings)
    code, text = bench("compare", "a", "b", "--threshold=10")
    assert (code, "A has the client mine:works and B has the built-in" in text) == (3, True), text


def pids_of(pid):
    (target,) = targets.parsed(f"shop=zt://127.0.0.1:1?cluster=shop&pid={pid}")
    return target.pids


@pytest.mark.parametrize(
    ("listen", "serves"),
    [
        ("socket.create_server(('127.0.0.1', 0))", True),
        ("socket.create_server('worker', family=socket.AF_UNIX)", True),
        ("socket.socketpair()", False),
    ],
)
def test_a_pid_may_be_a_threads_but_its_process_must_have_a_socket_that_serves(listen, serves):
    code = f"""import socket, sys, threading
held = {listen}
threading.Thread(target=lambda: [print(threading.get_native_id()), sys.stdin.read()]).start()"""
    command = [sys.executable, "-Su", "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        thread = int(process.stdout.readline())
        if serves:
            assert pids_of(thread) == pids_of(process.pid) == (process.pid,)
        else:
            with pytest.raises(BenchError, match=f"pid {process.pid} serves nothing"):
                pids_of(thread)


@pytest.mark.parametrize(
    ("pids", "other_load", "machine"),
    [([7], 0.0, coverage.QUIET), ([], 0.0, coverage.UNKNOWN), ([7], 0.5, coverage.UNKNOWN)],
)
def test_a_machine_with_targets_is_quiet_only_if_their_pids_show_it(pids, other_load, machine):
    summary = summary_of(
        ONE_RATE,
        change=lambda window: window | {"foreign_share": other_load},
        targets=[{"name": "plain", "pids": [8]}, {"name": "tls", "pids": pids}],
    )
    assert coverage.machine(summary) == machine
    text = " ".join(str(answer.of(result_of(summary))).split())
    assert ("quiet machine" in text) == (machine == coverage.QUIET)


@pytest.mark.parametrize("pids", [(), (7,)])
def test_other_load_disturbs_a_targets_window_if_its_own_processes_are_known(pids):
    (target,) = targets.parsed("shop=zt://127.0.0.1:1?cluster=shop")
    spec = Asked(variants.of_target(replace(target, pids=pids)), None, None, 1.0, 0.0)
    result = {"errors": {}, "negotiated": None, "completed": 1}
    faults = list_faults(spec, Measured(result, Spent(1.0, {}, 0.0, foreign_share=0.5)))
    assert [fault.partition(":")[0] for fault in faults] == ["load"] * len(pids)


@pytest.mark.parametrize("pids", [[], [7]])
def test_hidden_interrupts_are_named_for_a_target_whose_cpu_time_is_known(pids):
    summary = summary_of(ONE_RATE, targets=[{"name": "plain", "pids": pids}, {"name": "tls"}])
    summary.manifest["environment"]["machine"] = {"hides_interrupt_time": True}
    assert ("CPU time leaves out interrupts" in str(answer.of(result_of(summary)))) == bool(pids)


def test_a_process_that_ends_spoils_its_window_and_a_named_one_all_later_ones():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        deployment = Deployment([process.pid])
        deployment.watch()
        assert deployment.ended() is None
    for _ in range(2):
        assert deployment.ended() == f"a process of the target ended: pid {process.pid}"
        deployment.watch()


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"client": "mine:works", "servicer": "mine:setup", "payload": b"a"}, "no --payload"),
        ({"client": "mine:works", "servicer": "mine:setup", "sizes": [8, b"a"]}, "not files"),
        ({"client": "mine:works", "servicer": "mine:setup", "pattern": "publish"}, "choose among"),
        ({"client": "mine:works", "target": "a=zt://[::1]:1?cluster=a&metadata.a=b"}, "metadata"),
        ({"target": "a=zt://[::1]:1?cluster=a&pid=web"}, "must be process ids"),
        ({"target": "a=zt://[::1]:1?cluster=a&pid=99999999"}, "no running process"),
        (
            {"target": {"a": {"url": "zt://[::1]:1?cluster=a", "pid": os.getpid()}}},
            "this benchmark",
        ),
    ],
)
def test_settings_that_cannot_work_are_refused(settings, error):
    with pytest.raises(BenchError, match=error):
        profile_of(Settings(rate=100, **settings))


def test_a_client_from_the_command_line_leaves_the_files_servicer_where_it_is():
    Path("sub").mkdir()
    Path("sub/run.toml").write_text('servicer = "theirs:setup"\nclient = "theirs:client"')
    work = profile_of(read(Path("sub/run.toml")).changed({"client": "mine:works"})).custom
    assert (work.handler.paths, work.client.paths) == ((f"{Path.cwd()}/sub",), (str(Path.cwd()),))


def test_a_client_without_a_server_of_the_users_calls_the_bundled_broker():
    Path("readings.py").write_text("""
from ztransport.pubsub import publish

async def client(node, connect):
    peer = await connect()
    return lambda number: publish(peer, "readings", b"21.5")
""")
    runs = ztransport_bench.measure(client="readings:client", variant="tls", **SHORT)
    rows = ztransport_bench.results(runs)
    assert all(row["server_cpu_us_per_message"] and not row["failed"] for row in rows)
    assert runs.run.manifest["tls"]["hops"].keys() == {"tls"}


def test_a_client_with_more_connections_than_a_proxys_first_size_is_verified():
    if reason := proxies.found()[1].get("nginx"):
        pytest.skip(reason)
    Path("crowd.py").write_text("""
async def client(node, connect):
    peers = [await connect() for _ in range(400)]
    return lambda number: peers[number % 400].request("echo", b"")
""")
    work = profile_of(Settings(client="crowd:client", loop="trio")).custom
    nginx = variants.VARIANTS["proxy-tls:nginx"]
    with Session([nginx], {"broker"}, work=work) as session:
        session.begin(0)
    assert (session.skipped, [*session.hops]) == ({}, [nginx.key])
