"""`--command`: the keeper of a server, the verification of its variants, and `client(server)`."""

import contextlib
import json
import os
import shlex
import signal
import socket
import subprocess
import sys
import threading
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

import ztransport_bench
from tests.support.waiting import block_until
from ztransport_bench.host import accounts, processes, tls_settings
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import is_ending
from ztransport_bench.plan import variants
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.proxies import Ports
from ztransport_bench.servers import command_keeper, first_clients, start_up
from ztransport_bench.testbed import command_server, readiness
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Session

PYTHON = shlex.quote(sys.executable)
WEB = f"{PYTHON} web.py {{port}}"
FILES = {
    "web.py": """
import http.server, os, ssl, sys, time

first = list(filter(None, os.environ.get("FIRST", "").split(",")))

class Page(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize, disable_nagle_algorithm = "HTTP/1.1", -1, True
    timeout = float(os.environ.get("IDLE_S", 600))

    def do_GET(self):
        status = first.pop() if first else self.path[1:].partition("?")[0]
        if status == "exit":
            os._exit(7)
        if status == "hold":  # It stands for the timeout, which would take 5 s.
            self.close_connection = True
            return time.sleep(0.3)
        self.send_response(int(status or 200))
        self.send_header("Padding", "x" * int(os.environ.get("PADDING", 1)))
        self.send_header("Content-Length", "0")
        self.end_headers()

class Server(http.server.ThreadingHTTPServer):
    allow_reuse_address = False

server = Server(("127.0.0.1", int(sys.argv[1])), Page)
if sys.argv[2:]:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*sys.argv[2:4])
    server.socket = tls.wrap_socket(server.socket, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
""",
    "daemon.py": """
import os, signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
if os.fork():
    os._exit(0)
os.setsid()
is_worker = not os.fork()
signal.alarm(120)
if is_worker:
    os.setsid()
    time.sleep(120)
import web
""",
    "load.py": """
import asyncio

async def client(server):
    reader, writer = await asyncio.open_connection(server.host, server.port, ssl=server.ssl)

    async def call(number):
        writer.write(b"GET / HTTP/1.1\\r\\n\\r\\n")
        await reader.readuntil(b"\\r\\n\\r\\n")

    return call

async def pooled(server):
    idle = []

    async def call(number):
        idle[:] = [link for link in idle if not link[0].at_eof()]
        link = idle.pop() if idle else await asyncio.open_connection(server.host, server.port)
        link[1].write(b"GET / HTTP/1.1\\r\\n\\r\\n")
        await link[0].readuntil(b"\\r\\n\\r\\n")
        idle.append(link)

    return call

async def elsewhere(server):
    return lambda number: asyncio.sleep(0)

async def idle(server):
    await client(server)
    return lambda number: asyncio.sleep(0)
""",
}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in FILES.items():
        Path(name).write_text(text)


def work_of(*commands, **given):
    load = {"method": "GET /", "connections": 2} if "client" not in given else {"in_flight": 1}
    return profile_of(Settings(command=commands, **load | given)).custom


def tried(*commands):
    return Hosts.local().broker.check_handler(work_of(*commands), []).handler


@contextlib.contextmanager
def begun(name, work, **options):
    variant = variants.VARIANTS[name].speaking(work.protocol)
    with Session([variant], {"broker"}, work=work, **options) as session:
        session.begin(0)
        yield session, Asked(variant, work, None, 0.05, 0.0, keeps_connections=True)


@contextlib.contextmanager
def keeper_of(command, port, *pems):
    words = [sys.executable, "-m", command_keeper.__name__, ".", "127.0.0.1", str(port), "60"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([*words, command, *pems], text=True, **pipes) as keeper:
        yield keeper


@pytest.mark.parametrize("end", ["signal", "end of input"])
def test_a_keeper_ends_a_daemon_that_ignores_sigterm_and_its_worker(end):
    port = Ports().unreserved("127.0.0.1")
    with keeper_of(f"{PYTHON} daemon.py {port}", port) as keeper:
        assert f"127.0.0.1:{port}" in keeper.stdout.readline()
        pids = [child.pid for child in psutil.Process(keeper.pid).children(recursive=True)]
        assert len(pids) == 2
        if end == "signal":
            keeper.terminate()
        else:
            keeper.stdin.close()
        assert keeper.wait() == 0
    assert all(map(is_ending, pids))


def test_no_process_of_a_command_outlives_a_killed_run():
    command = [sys.executable, "-m", "ztransport", "bench", "run", "--method=GET /"]
    command += ["--variant=plain", "--connections=2", f"--command={PYTHON} daemon.py {{port}}"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as run:
        assert any(line.startswith("calibrating") for line in run.stderr)
        children = psutil.Process(run.pid).children(recursive=True)
        daemons = [child for child in children if "daemon.py" in child.cmdline()]
        run.kill()
    assert len(daemons) == 2
    assert psutil.wait_procs(daemons, timeout=60)[1] == []


@pytest.mark.parametrize("command", ["true", "sleep 60"])
def test_a_listener_that_the_command_did_not_start_is_refused(command):
    with (
        socket.create_server(("127.0.0.1", 0)) as other,
        keeper_of(command, other.getsockname()[1]) as keeper,
    ):
        error = keeper.stdout.readline()
    assert "a process that it did not start" in error
    assert f"pid {os.getpid()}" in error


def test_the_port_of_a_command_is_none_that_the_kernel_gives_to_another_program():
    low, high = map(int, Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split())
    if low <= 20_000:
        pytest.skip("the kernel hands out nearly all ports")
    ports = Ports()
    chosen = {ports.unreserved("127.0.0.1") for _ in range(50)}
    assert len(chosen) == 50
    assert chosen.isdisjoint(range(low, high + 1))


def test_the_children_of_every_thread_belong_to_a_process(monkeypatch):
    # Not every kernel has these lists, so the test supplies them.
    lists = {os.getpid(): "11 12 "}
    monkeypatch.setattr(Path, "read_text", lambda path: lists.get(int(path.parent.name), ""))
    is_done = threading.Event()
    launcher = threading.Thread(target=is_done.wait)
    launcher.start()
    lists[launcher.native_id] = "13 "
    children = processes.children_of(os.getpid())
    is_done.set()
    launcher.join()
    assert sorted(children) == [11, 12, 13]


def test_a_server_that_listens_before_it_has_loaded_is_ready_once_it_accepts():
    Path("late.py").write_text(
        "import select, socket, sys, time\n"
        "listener = socket.create_server(('127.0.0.1', int(sys.argv[1])))\n"
        "select.select([listener], [], [])\n"
        "time.sleep(0.3)\n"
        "open('loaded', 'w').close()\n"
        "while True: listener.accept()\n"
    )
    assert "loaded" in tried(f"{PYTHON} late.py {{port}}").changed_files


@pytest.mark.parametrize("fault", ["FIRST=503,503,503", "FIRST=hold"])
def test_each_start_waits_until_the_server_answers(fault, monkeypatch):
    monkeypatch.setattr(readiness, "TIMED_OUT_S", 0.2)
    with begun("plain", work_of(f"{fault} {WEB}")) as (session, spec):
        session.isolate(spec.variant)
        said = session.measure(spec).measured.said
        assert (said["errors"], said["statuses"]) == ({}, {})


def test_a_server_that_stays_unavailable_is_refused_at_the_limit(monkeypatch):
    work = work_of(WEB, method="GET /503")
    with begun("plain", work_of(WEB)) as (session, spec):
        monkeypatch.setattr(start_up, "limit_s", lambda _: 0)

        def measure(asked):
            return session.measure(asked).measured.said

        cause = readiness.await_answer(replace(spec, work=work), measure, print)
    assert cause == "it was not ready within 0 s (HTTP 503)"


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_a_server_that_drops_root_can_use_its_folder_and_key_but_other_people_cannot(tmp_path):
    files = tls_settings.issue(tmp_path)
    commands = ["setpriv --reuid=54321 serve"]
    with command_server.placeholders(("127.0.0.1", 1), files, commands) as values:

        def can(uid, *command):
            return not subprocess.call(command, user=uid, group=uid, extra_groups=[], cwd="/")

        for uid, is_allowed in {accounts.NOBODY: True, 54321: True, 54322: False}.items():
            assert can(uid, "test", "-r", values["key"]) == is_allowed
            assert can(uid, "mkdir", values["dir"] / str(uid)) == is_allowed
            assert not can(uid, "test", "-w", values["key"])
        assert values["key"].stat().st_mode & 0o777 == 0o640  # as PostgreSQL requires


def test_no_secret_reaches_a_record_page_or_export():
    runs = ztransport_bench.measure(
        command=WEB,
        method="get /?api_key=hunter2-key",
        metadata="Authorization: Bearer hunter2",
        variant="plain",
        connections=1,
        rate=100,
        blocks=1,
        seconds=0.2,
        directory="out",
        csv="out.csv",
    )
    texts = [file.read_text() for file in (*Path("out").iterdir(), Path("out.csv"))]
    assert "hunter2" not in "".join([*texts, str(ztransport_bench.answer(runs))])
    manifest = json.loads(Path("out/manifest.json").read_text())
    assert manifest["secrets_scrypt"] is None
    assert manifest["scenario"]["custom"]["method"] == "GET /?api_key=..."
    assert manifest["scenario"]["custom"]["metadata_keys"] == ["Authorization"]


def test_an_address_beyond_loopback_is_refused(monkeypatch):
    # No test may open such a port, so only the reading of the sockets is replaced.
    own = {("::ffff:127.0.0.1", 1), ("::1", 2)}
    monkeypatch.setattr(command_keeper.activity, "listeners", lambda _: own)
    assert command_keeper.local_listeners([]) == {("127.0.0.1", 1), ("::1", 2)}
    own.add(("::", 9100))
    with pytest.raises(BenchError, match=r"listens on \[::\]:9100, where other machines"):
        command_keeper.local_listeners([])


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("no-such-server {port}", "status 127 before it listened: check the program's name"),
        (f"{PYTHON} web.py 0 # {{port}}", r"listens on 127.0.0.1:\d+, but not on"),
    ],
)
def test_a_command_that_does_not_listen_on_its_port_is_refused(command, message):
    with pytest.raises(BenchError, match=f"the first --command, for plaintext, .*{message}"):
        tried(command)


def test_a_trial_warns_of_a_changed_file_but_not_of_one_in_dir_or_of_its_own_output():
    with Path("run.log").open("w"):
        clean = tried(f"date > {{dir}}/dump.rdb; date >> run.log; {WEB}")
    assert command_server.state_warning(clean) is None
    assert "changed dump.rdb in" in command_server.state_warning(tried(f"date > dump.rdb; {WEB}"))


def test_a_run_resumes_only_with_the_same_source_files():
    first = tried(WEB).digest
    Path("server.log").write_text("GET /")
    assert tried(WEB).digest == first
    Path("load.py").write_text("")
    assert tried(WEB).digest != first


@pytest.mark.parametrize(
    ("name", "work", "message"),
    [
        ("tls", {"more": ["... # {cert} {key}"]}, "variant tls: .*the second --command"),
        ("mtls", {"more": ["... {cert} {key}", "... {ca}"]}, "variant mtls: .* without a client"),
        ("plain", {"method": "GET /301"}, "HTTP 301.* a redirect is cheaper"),
        ("plain", {"client": "load:idle"}, "never reach the server"),
    ],
)
def test_a_variant_that_would_flatter_the_server_is_refused(name, work, message):
    given = dict(work)
    with (
        pytest.raises(BenchError, match=message),
        begun(name, work_of(WEB, *given.pop("more", ()), **given)),
    ):
        pass


@pytest.mark.parametrize(
    ("fault", "message"),
    [
        ("PADDING=70000", "head is longer than 64 KiB; ask for a reply"),
        ("FIRST=exit,200", "web.py ended with status 7; see its log"),
    ],
)
def test_a_failure_behind_a_working_tls_does_not_blame_that(fault, message):
    work = work_of(f"{fault} {WEB}", "... {cert} {key}")
    with pytest.raises(BenchError, match=message), begun("tls", work):
        pass


def test_a_clients_library_negotiates_the_runs_suite_and_outlasts_closed_connections():
    work = work_of(f"IDLE_S=1 {WEB}", "... {cert} {key}", client="load:client")
    suite = "TLS_CHACHA20_POLY1305_SHA256"
    with begun("tls", work, cipher_suite=suite) as (session, spec):
        assert session.hops["tls"]["cipher_suite"] == suite
        session.measure(spec)
        generator = session.hosts.broker.generator
        server = psutil.Process(session.stack(spec.variant).pids["broker"][-1])
        block_until(lambda: server.num_threads() == 1)
        said = session.measure(replace(spec, calls_max=1)).measured.said
        assert (said["completed"], said["errors"]) == (1, {})
        assert session.hosts.broker.generator is not generator


def test_a_client_refills_its_pool_before_a_window_if_the_server_has_emptied_it():
    work = replace(work_of(f"IDLE_S=1 {WEB}", client="load:pooled"), window=3)
    with begun("plain", work) as (session, spec):
        session.measure(spec)
        server = psutil.Process(session.stack(spec.variant).pids["broker"][-1])
        block_until(lambda: server.num_threads() == 1)
        agent = session.hosts.broker
        agent.prepare(replace(spec, rate=20))
        agent.wait_ready()
        assert server.num_threads() == 1 + 3
        agent.go()
        agent.wait_end()
        agent.result()


def test_a_servers_log_is_kept_only_after_a_failure_and_a_crash_is_restarted():
    with begun("plain", work_of(f"echo banner; {WEB}")) as (session, spec):
        session.restart(1)
        assert session.hosts.broker.standard_error() == ("", "")
        stack = session.stack(spec.variant)
        os.kill(stack.pids["broker"][-1], signal.SIGKILL)
        assert session.measure(spec).mishaps[0] == "web.py ended with status 137"
        assert session.measure(spec).mishaps == ()
        assert "banner" in session.hosts.broker.standard_error()[0]


@pytest.mark.parametrize("load", [{"method": "GET /"}, {"client": "load:client"}])
def test_a_running_server_is_a_target_for_http_and_for_a_client(load):
    port = Ports().unreserved("127.0.0.1")
    with keeper_of(f"{PYTHON} web.py {port}", port) as keeper:
        keeper.stdout.readline()
        target = f"web={'http' if 'method' in load else 'tcp'}://127.0.0.1:{port}?pid={keeper.pid}"
        runs = ztransport_bench.measure(target=target, in_flight=1, blocks=1, seconds=0.2, **load)
    (row,) = ztransport_bench.results(runs)
    assert not row["failed"]
    assert row["server_cpu_us_per_message"] > 0


def test_a_client_that_ignores_its_target_is_refused():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        target = f"a=tcp://127.0.0.1:{listener.getsockname()[1]}"
        with pytest.raises(BenchError, match="never reach the server: dial server.host"):
            ztransport_bench.measure(target=target, client="load:elsewhere", rate=200)


COUNTING = """
import socket, ssl, sys

listener = socket.create_server(("127.0.0.1", int(sys.argv[1])))
if sys.argv[2:]:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*sys.argv[2:4])
    tls.load_verify_locations(sys.argv[4])
    tls.verify_mode = ssl.CERT_REQUIRED
    listener = tls.wrap_socket(listener, server_side=True, suppress_ragged_eofs=False)
while True:
    with listener.accept()[0] as connection, open("clients", "a") as clients:
        print(connection.recv(1), file=clients)
"""


@pytest.mark.parametrize("has_tls", [False, True])
def test_clients_have_come_and_gone_without_harm_when_a_server_is_ready(has_tls, tmp_path):
    Path("counting.py").write_text(COUNTING)
    files = tls_settings.issue(tmp_path)
    pems = [str(files.chain_path), str(files.key_path)] if has_tls else []
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    arguments = shlex.join([*pems, str(files.trust_path)] if has_tls else [])
    with keeper_of(f"{PYTHON} counting.py {port} {arguments}", port, *pems) as keeper:
        assert "address" in keeper.stdout.readline()
        clients, expected = Path("clients"), "b''\n" * first_clients.CLIENTS
        block_until(lambda: clients.exists() and clients.read_text() == expected)
