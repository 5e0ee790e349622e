"""`--command`: the keeper of a server, the verification of its variants, and `client(server)`."""

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

import ztransport_bench
from tests.support.waiting import block_until
from ztransport_bench.host import tls_settings
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import is_ending
from ztransport_bench.plan import variants
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.servers import command_keeper, first_clients
from ztransport_bench.testbed import command_server
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Session

PYTHON = shlex.quote(sys.executable)
WEB = f"{PYTHON} web.py {{port}}"
FILES = {
    "web.py": """
import http.server, os, ssl, sys

class Page(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize, disable_nagle_algorithm = "HTTP/1.1", -1, True
    timeout = float(os.environ.get("IDLE_S", 600))

    def do_GET(self):
        self.send_response(int(self.path[1:] or 200))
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
    port = command_server.free_port(command_server.Ports(), "127.0.0.1")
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
        assert "a process that it did not start" in keeper.stdout.readline()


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


def test_a_servers_log_is_kept_only_after_a_failure_and_a_crash_is_restarted():
    with begun("plain", work_of(f"echo banner; {WEB}")) as (session, spec):
        session.restart(1)
        assert session.hosts.broker.standard_error() == ("", "")
        stack = session.stack(spec.variant)
        os.kill(stack.pids["broker"][-1], signal.SIGKILL)
        block_until(lambda: stack.ended)
        assert session.measure(spec).mishaps[0] == "web.py ended with status 137"
        assert session.measure(spec).mishaps == ()
        assert "banner" in session.hosts.broker.standard_error()[0]


@pytest.mark.parametrize("load", [{"method": "GET /"}, {"client": "load:client"}])
def test_a_running_server_is_a_target_for_http_and_for_a_client(load):
    port = command_server.free_port(command_server.Ports(), "127.0.0.1")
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
