"""Runs on a real Dask cluster of two workers on loopback, with mutual TLS."""

import json
import os
import shutil
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import pytest
from distributed import Client, Security

import ztransport_bench
from tests.support.addresses import free_port
from ztransport import TLSConfig, sync
from ztransport_bench.host import tls_settings
from ztransport_bench.host.processes import BenchError
from ztransport_bench.record import histograms
from ztransport_bench.testbed.remote import client, worker

BIN = Path(sys.executable).parent
SSHD = shutil.which("sshd", path="/usr/sbin:/usr/local/sbin")
SHORT = {"blocks": 1, "seconds": 0.2, "rate": 2_000}


class Cluster:
    def __init__(self, folder, cleanup):
        files, self._cleanup, self.workers = tls_settings.issue(folder), cleanup, {}
        self.tls = {
            "tls_ca_file": files.trust_path,
            "tls_cert": files.chain_path,
            "tls_key": files.key_path,
        }
        self.flags = [f"--{name.replace('_', '-')}={path}" for name, path in self.tls.items()]
        scheduler = self._start("scheduler", "--port=0", "--protocol=tls")
        self.address = next(line for line in scheduler.stderr if "Scheduler at" in line).split()[-1]

    def _start(self, *words):
        local = ["--host=127.0.0.1", "--no-dashboard", "--dashboard-address=127.0.0.1:0"]
        process = subprocess.Popen(
            [BIN / "dask", *words, *local, *self.flags], stderr=subprocess.PIPE, text=True, cwd="/"
        )
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        return process

    def start_worker(self, name):
        self.workers[name] = process = self._start(
            "worker", self.address, f"--name={name}", "--no-nanny"
        )
        assert any("Registered to" in line for line in process.stderr)

    def measure(self, **settings):
        return ztransport_bench.measure(scheduler=self.address, **self.tls, **settings)

    def roles(self):
        return [
            one for own in self.workers.values() for one in psutil.Process(own.pid).children(True)
        ]

    @contextmanager
    def running(self, *words):
        """Start `bench run` on the cluster, and yield its process once it has a result."""
        command = [
            BIN / "ztransport",
            "bench",
            "run",
            "--scheduler",
            self.address,
            *self.flags,
            *words,
        ]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as run:
            lines = []
            assert any(lines.append(one) or one.startswith("block 2/") for one in run.stderr), lines
            yield run


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ExitStack() as cleanup:
        made = Cluster(tmp_path_factory.mktemp("dask"), cleanup)
        for name in "ab":
            made.start_worker(name)
        yield made


@pytest.fixture(autouse=True)
def elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def assert_ended(processes):
    assert processes
    _, alive = psutil.wait_procs(processes, timeout=worker.LEASE_S + 30)
    assert not [one for one in alive if one.status() != psutil.STATUS_ZOMBIE]


def test_two_generators_load_one_broker_and_their_histograms_merge(cluster):
    runs = cluster.measure(
        place=["broker=a", "generator=a,b"],
        variant="tls,proxy-mtls:relay",
        handler=lambda _: b"!",
        in_flight=4,
        **SHORT,
    )
    manifest = runs.run.manifest
    assert manifest["hosts"]["a"]["roles"] == ["generator", "proxy", "gateway", "broker"]
    assert manifest["hosts"]["b"]["environment"]["cpu_model"]
    assert manifest["round_trip_us"] > 0
    for one in runs.run.windows:
        assert histograms.decoded(one, "response").count == one["count"]
    assert runs.where(rate_asked=2_000)["sent"] == pytest.approx(2_000 * 0.125, rel=0.3)
    assert not cluster.roles()


def test_a_cluster_verifies_its_hops_with_gateway_and_broker_on_different_workers(cluster):
    first, second, *_ = cluster.workers
    place = [f"broker={first}", f"gateway={second}"]
    own = {"pattern": "cluster", "brokers": 2, "variant": "mtls", "in_flight": 4, "place": place}
    runs = cluster.measure(**own, **SHORT)
    hops = runs.run.manifest["cluster_hops"]["mtls"]
    assert [(one["security"], one["payload_visible"]) for one in hops] == [("mtls", False)] * 3
    assert all(runs["cpu_us_gateway"] > 0)


def test_a_nodes_servicer_gets_bodies_and_a_timeline_from_two_generators(cluster):
    runs = cluster.measure(
        place=["broker=a", "generator=a,b"],
        servicer=lambda node: node.handle("place", lambda _: b""),
        payload=lambda number: bytes(number % 100),
        **SHORT | {"method": "place", "variant": "tls", "in_flight": 4, "seconds": 2, "rate": 200},
    )
    sustained = runs.run.windows[-1]
    assert sum(second["count"] for second in sustained["per_second"]) == sustained["count"] > 0
    assert sustained["per_second"][0]["memory_bytes"] > 1e7


def test_a_client_runs_on_each_load_host(cluster):
    async def client(_node, connect):
        peer = await connect()
        return lambda _: peer.request("get", b"")

    def setup(node):
        node.handle("get", lambda _: b"")

    settings = SHORT | {"rate": 200, "in_flight": 4, "variant": "mtls"}
    runs = cluster.measure(
        place=["broker=a", "generator=a,b"], servicer=setup, client=client, **settings
    )
    for row in ztransport_bench.results(runs):
        assert (row["failed"], row["client_cpu_us_per_message"] > 0) == (0, True)


def test_a_remote_grpc_servers_children_are_counted_and_its_log_is_printed(cluster, capsys):
    def register(server):
        import grpc

        def place(request, _):
            work = "import sys, time\nwhile time.process_time() < 0.03: pass\nsys.exit('no key')"
            subprocess.run([sys.executable, "-IS", "-c", work], check=False)
            return request

        methods = {"Place": grpc.unary_unary_rpc_method_handler(place)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop", methods)])

    call = {"servicer": register, "method": "shop/Place", "in_flight": 1, "variant": "tls"}
    runs = cluster.measure(**call, **SHORT | {"rate": 20, "seconds": 0.6})
    assert runs["cpu_us_broker"].max() > 20_000
    assert capsys.readouterr().err.count("no key") == 1


def test_a_servicer_runs_behind_the_edge_on_another_worker(cluster):
    def register(server):
        import grpc

        methods = {"Place": grpc.unary_unary_rpc_method_handler(lambda request, _: request)}
        handler = grpc.method_handlers_generic_handler("shop.Orders", methods)
        server.add_generic_rpc_handlers([handler])

    call = {"servicer": register, "method": "shop.Orders/Place", "in_flight": 4}
    places = ["broker=a", "proxy=b", "generator=a"]
    runs = cluster.measure(place=places, variant="tls,edge", **call, **SHORT | {"rate": 200})
    assert runs.where(variant="edge")["cpu_us_server_proxy"].min() > 0
    assert not [one["errors"] for one in runs.run.windows if one["errors"]]
    assert not cluster.roles()


def test_dask_workers_split_the_request_rate_to_an_external_target_and_get_its_tls_files(
    cluster, tmp_path
):
    files = tls_settings.issue(tmp_path)
    tls = TLSConfig(
        certificate_chain_path=files.chain_path,
        private_key_path=files.key_path,
        trust=(files.trust_path,),
        client_auth="required",
    )
    with sync.open_node("127.0.0.1:0", cluster="shop", node_id="server", tls=tls) as node:
        node.handle("echo", lambda message: message.payload)
        own = "ca=bench.trust.pem&cert=bench.chain.pem&key=bench.key.pem"
        runs = cluster.measure(target=f"shop=zts://{node.address}?cluster=shop&{own}", **SHORT)
    assert all("generator" in one["roles"] for one in runs.run.manifest["hosts"].values())
    assert len(runs.run.manifest["hosts"]) == 2
    assert runs["count"] == pytest.approx(2_000 * 0.2, rel=0.3)


def test_a_missing_worker_or_one_of_another_version_is_named_in_the_error(cluster, monkeypatch):
    with pytest.raises(BenchError, match="^there is no worker c: .* a, b$"):
        cluster.measure(place="broker=c")
    security = Security(
        tls_ca_file=cluster.tls["tls_ca_file"],
        tls_client_cert=cluster.tls["tls_cert"],
        tls_client_key=cluster.tls["tls_key"],
    )
    patch = "import importlib.metadata as m; m.kept = m.version; m.version = lambda _: '0.0.1'"
    with Client(cluster.address, security=security, set_as_default=False) as dask:
        dask.run(exec, patch + "; import ztransport_bench.testbed.remote.worker", {})
        try:
            with pytest.raises(BenchError, match=r"^worker \w has another version.*0\.0\.1"):
                cluster.measure()
        finally:
            dask.run(exec, "import importlib.metadata as m; m.version = m.kept", {})
    assert not Path("results").exists()


def test_all_remote_processes_end_when_the_client_is_killed(cluster):
    with cluster.running("--size=1", "--variant=tls", "--seconds=0.2", "--blocks=999") as run:
        roles = cluster.roles()
        run.send_signal(signal.SIGKILL)
    assert_ended(roles)


def test_a_run_that_loses_a_dask_worker_leaves_a_record_from_which_it_can_resume(cluster):
    words = ("--size=1", "--variant=tls", "--seconds=0.2", "--blocks=3", "--directory=run")
    with cluster.running(*words) as run:
        roles = cluster.roles()
        cluster.workers["b"].kill()
        shown, errors = run.communicate()
    assert_ended(roles)
    assert run.returncode == 3
    assert "worker b is lost" in errors
    assert "TLS in the process" in shown
    kept = ztransport_bench.load("run").run.windows
    cluster.start_worker("b")
    resumed = cluster.measure(size=1, variant="tls", seconds=0.2, blocks=3, directory="run").run
    assert resumed.windows[: len(kept)] == kept
    assert json.loads(Path("run/manifest.json").read_text())["complete"]


@pytest.mark.parametrize(
    ("places", "broker", "proxy", "generators"),
    [
        ([], "a", "a", "bc"),
        (["broker=c"], "c", "c", "ab"),
        (["generator=a", "proxy=b"], "c", "b", "a"),
        (["generator=a", "b", "c"], "a", "a", "abc"),
    ],
)
def test_benchmark_roles_without_an_explicit_placement_go_to_the_unused_dask_workers(
    places, broker, proxy, generators
):
    found = client.placed(places, "abc")
    assert (found["broker"], found["proxy"], found["generator"]) == (
        [broker],
        [proxy],
        [*generators],
    )


@pytest.fixture
def ssh_home(tmp_path):
    """Yield an environment whose SSH config maps the hosts `one` and `two` to a local sshd."""
    if SSHD is None:
        pytest.skip("no sshd: install openssh-server")
    with suppress(OSError):  # sshd needs this folder when it runs as root
        Path("/run/sshd").mkdir(exist_ok=True)
    home, port, key = tmp_path / "home", free_port(), tmp_path / "key"
    (home / ".ssh").mkdir(parents=True)
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key], check=True)
    (home / ".ssh/known_hosts").write_text(
        f"[127.0.0.1]:{port} {key.with_suffix('.pub').read_text()}"
    )
    (home / ".ssh/config").write_text(
        f"Host one two\n HostName 127.0.0.1\n Port {port}\n IdentityFile {key}\n"
        f"Host down\n HostName 127.0.0.1\n Port {free_port()}\n"
    )
    settings = (
        f"ListenAddress=127.0.0.1:{port}",
        f"AuthorizedKeysFile={key}.pub",
        "StrictModes=no",
        "PidFile=none",
        f"SetEnv=TMPDIR={home}",
    )
    command = [SSHD, "-De", "-f/dev/null", "-h", key, *(f"-o{one}" for one in settings)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as sshd:
        assert any("Server listening" in line for line in sshd.stderr)
        yield {**os.environ, "HOME": str(home)}, psutil.Process(sshd.pid)
        sshd.terminate()


def test_a_cluster_over_ssh_measures_and_ends_with_its_killed_client(ssh_home):
    variables, sshd = ssh_home
    words = "--hosts one,two --size 1 --variant tls --seconds 0.2 --blocks 999 --directory run"
    command = [BIN / "ztransport", "bench", "run", *words.split()]
    with subprocess.Popen(command, env=variables, stderr=subprocess.PIPE, text=True) as run:
        assert any(line.startswith("block 2/") for line in run.stderr)
        started = sshd.children(recursive=True)
        lines = [" ".join(one.cmdline()) for one in started]
        run.kill()
    assert sum("dask_spec" in line for line in lines) >= 3
    assert not any("PRIVATE KEY" in line for line in lines)
    assert_ended(started)
    assert not list(Path(variables["HOME"]).glob("ztransport-*"))
    assert ztransport_bench.load("run").run.manifest["hosts"]["two"]["roles"] == ["generator"]


def test_an_unreachable_ssh_host_is_named_in_the_error(ssh_home):
    command = [BIN / "ztransport", "bench", "run", "--hosts", "one,down"]
    done = subprocess.run(command, env=ssh_home[0], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.count("\n")) == (2, 1), done.stderr
    assert done.stderr.startswith("ztransport: host down: ")
