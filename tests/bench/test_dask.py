"""Runs on a real Dask cluster of two workers on loopback, with mutual TLS."""

import json
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
import pytest
from distributed import Client, Security

import ztransport_bench
from ztransport_bench.analysis import histograms
from ztransport_bench.cluster import client, worker
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan import tls_settings

BIN = Path(sys.executable).parent
SHORT = {"blocks": 1, "seconds": 0.2, "rate": 2_000}


class Cluster:
    def __init__(self, folder, ends):
        files, self._ends, self.workers = tls_settings.issue(folder), ends, {}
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
        self._ends.enter_context(process)
        self._ends.callback(process.kill)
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
        """A run that has measured its first block."""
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
            assert any(line.startswith("block 2/") for line in run.stderr)
            yield run


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with ExitStack() as ends:
        made = Cluster(tmp_path_factory.mktemp("dask"), ends)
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


def test_a_missing_worker_or_another_version_fails_by_name(cluster, monkeypatch):
    with pytest.raises(BenchError, match="^there is no worker c: .* a, b$"):
        cluster.measure(place="broker=c")
    security = Security(
        tls_ca_file=cluster.tls["tls_ca_file"],
        tls_client_cert=cluster.tls["tls_cert"],
        tls_client_key=cluster.tls["tls_key"],
    )
    patch = "import importlib.metadata as m; m.kept = m.version; m.version = lambda _: '0.0.1'"
    with Client(cluster.address, security=security, set_as_default=False) as dask:
        dask.run(exec, patch + "; import ztransport_bench.cluster.worker", {})
        try:
            with pytest.raises(BenchError, match=r"^worker \w has another version.*0\.0\.1"):
                cluster.measure()
        finally:
            dask.run(exec, "import importlib.metadata as m; m.version = m.kept", {})
    assert not Path("results").exists()


def test_all_roles_end_when_the_client_is_killed(cluster):
    with cluster.running("--size=1", "--variant=tls", "--seconds=0.2", "--blocks=999") as run:
        roles = cluster.roles()
        run.send_signal(signal.SIGKILL)
    assert_ended(roles)


def test_a_killed_worker_leaves_a_record_that_resumes(cluster):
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
def test_roles_that_are_not_placed_get_the_free_workers(places, broker, proxy, generators):
    found = client.placed(places, "abc")
    assert (found["broker"], found["proxy"], found["generator"]) == (
        [broker],
        [proxy],
        [*generators],
    )
