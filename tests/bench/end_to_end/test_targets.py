"""`--target`: the benchmark measures servers that the test has already started."""

import json
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

import ztransport_bench
from tests.support import grpc_project
from tests.support.addresses import free_port
from tests.support.bench_results import compared
from tests.support.grpc_project import METHOD, ORDER, command
from ztransport import certs, sync
from ztransport_bench import proxies
from ztransport_bench.host import tls_settings
from ztransport_bench.host.processes import BenchError
from ztransport_bench.job import Job
from ztransport_bench.plan import planning, settings, targets
from ztransport_bench.proxies import KINDS, Leg, Proxy, nginx
from ztransport_bench.report import budget
from ztransport_bench.testbed.session import TARGET_CALLS

TOOLS, MISSING = proxies.found()
TOKEN = "s3cret-t0ken"
SHORT = {"blocks": 1, "seconds": 0.3, "rate": 100}


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = grpc_project.write(tmp_path_factory.mktemp("project"))
    issued = tls_settings.issue(folder)
    shutil.copy(issued.trust_path, folder / "ca.pem")
    (folder / "other.pem").write_bytes(certs.create_authority("other").certificate_pem)
    (folder / "token.txt").write_text(f"{TOKEN}\n")
    return issued


@pytest.fixture(autouse=True)
def project(files, tmp_path, monkeypatch):
    shutil.copytree(Path(files.trust_path).parent, tmp_path, dirs_exist_ok=True)
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def server(files):
    """Run a grpcio server with plaintext, TLS and mTLS ports, and record each call's metadata."""
    calls = []

    def place(request, context):
        calls.append(metadata := dict(context.invocation_metadata()))
        if metadata.get("authorization", f"Bearer {TOKEN}") != f"Bearer {TOKEN}":
            context.abort(grpc.StatusCode.UNAUTHENTICATED, f"bad {metadata['authorization']}")
        return request

    methods = {"Place": grpc.unary_unary_rpc_method_handler(place)}
    paths = files.key_path, files.chain_path, files.trust_path
    key, chain, trust = (Path(one).read_bytes() for one in paths)
    with ThreadPoolExecutor(2) as threads:
        made = grpc.server(threads, [grpc.method_handlers_generic_handler("shop.Orders", methods)])
        ports = [
            made.add_insecure_port("127.0.0.1:0"),
            made.add_secure_port("127.0.0.1:0", grpc.ssl_server_credentials([(key, chain)])),
            made.add_secure_port(
                "127.0.0.1:0", grpc.ssl_server_credentials([(key, chain)], trust, True)
            ),
        ]
        made.start()
        plain, tls, mtls = (f"127.0.0.1:{port}" for port in ports)
        yield SimpleNamespace(calls=calls, port=ports[0], plain=plain, tls=tls, mtls=mtls)
        made.stop(None).wait()


@contextmanager
def broker():
    words = ["--cluster", "shop", "--plaintext", "--end-with-stdin"]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(
        [sys.executable, "-m", "ztransport.broker", "--in-memory", *words], **pipes
    ) as process:
        yield json.loads(process.stdout.readline())["address"]


def test_external_servers_get_only_the_requested_rate_and_no_auth_token_is_recorded(server):
    own = "cert=bench.chain.pem&key=bench.key.pem&server_name=localhost&token_file=token.txt"
    done = command(
        *("--target", f"direct=grpc://{server.plain}", "--method", METHOD, "--csv", "a.csv"),
        *("--target", f"tls=grpcs://{server.mtls}?ca=ca.pem&{own}&metadata.tenant=private"),
        *("--rate", 100, "--blocks", 2, "--seconds", 0.5, "--directory", "run", "--verbose"),
    )
    assert done.returncode == 0, done.stderr
    assert re.search(r"latency at 100/s\n +median.*\ndirect +\d.*\ntls +\d", done.stdout)
    assert "Use tls (p50 " in done.stdout
    runs = ztransport_bench.load("run")
    assert set(zip(runs["load"], runs["rate_asked"], strict=True)) == {("open", 100)}
    assert len(server.calls) <= 2 * 3 + 1.5 * 100 * 0.55 * runs.rows
    assert {(one.get("tenant"), one.get("authorization")) for one in server.calls} == {
        (None, None),
        ("private", f"Bearer {TOKEN}"),
    }
    for file in (Path("a.csv"), *Path("run").iterdir()):
        assert not re.search(f"{TOKEN}|private|PRIVATE KEY", file.read_text())
    assert all(one.cpu_us is one.cores is None for one in runs.summary().scenes[0].costs)
    assert "unknown" in budget.advice(runs._result, 100, 5)
    assert not compared(runs.run, runs.run).faults


def test_the_capacity_option_saturates_zt1_servers_and_errors_name_a_wrong_cluster_or_subject():
    with broker() as address:
        urls = dict.fromkeys("ab", f"zt://{address}?cluster=shop")
        runs = ztransport_bench.measure(target=urls, capacity=True, blocks=1, seconds=0.2)
        with pytest.raises(BenchError, match=r"^target a \(zt://.*WrongCluster.*its cluster$"):
            ztransport_bench.measure(target=f"a=zt://{address}?cluster=other", rate=100)
        with pytest.raises(BenchError, match=r"^target a .*orders ended with NoHandler"):
            ztransport_bench.measure(target=urls, method="orders", rate=100)
    assert set(runs["load"]) == {"closed"}
    assert re.search(r"\d in flight\na +[\d,]+\nb +[\d,]+\n", str(ztransport_bench.answer(runs)))
    assert "Against a, b is inconclusive in throughput" in ztransport_bench.answer(runs).caption


def test_a_server_that_binds_node_ids_is_measured_with_the_node_id_that_its_refusal_asks_for():
    authority = certs.create_authority("orders")
    (folder := Path("orders")).mkdir()
    authority.write(folder)
    for name in ("server", "shop"):
        authority.issue([f"{name}.example", "127.0.0.1"]).write(folder, name)
    tls = sync.TLSConfig(
        certificate_chain_path="orders/server.chain.pem",
        private_key_path="orders/server.key.pem",
        trust=("orders/ca.pem",),
        client_auth="required",
        node_identities={"*": "{node_id}.example"},
    )
    callers = set()
    with sync.open_node("127.0.0.1:0", cluster="orders", node_id="server", tls=tls) as node:
        node.handle("put", lambda message: callers.add(message.peer.node_id))
        url = f"mine=zts://{node.address}?cluster=orders&ca=orders/ca.pem"
        url += "&cert=orders/shop.chain.pem&key=orders/shop.key.pem"
        with pytest.raises(BenchError, match=r"identity_not_allowed.*add &node_id=NAME"):
            ztransport_bench.measure(target=url, method="put", **SHORT)
        ztransport_bench.measure(target=f"{url}&node_id=shop", method="put", connections=2, **SHORT)
    assert callers == {"shop"}


def test_a_target_is_judged_at_its_rate_before_it_gets_any_closed_loop(server):
    calls_before = {}

    def note(line):
        calls_before.setdefault(line.split()[0], len(server.calls))

    given = SHORT | {"blocks": 2, "p99": "1s", "in_flight": 4, "method": METHOD}
    job = Job(settings.Settings(target=f"a=grpc://{server.plain}", **given), "run")
    windows = job.run(note).windows
    loads = groupby(windows, lambda one: "sustained" if "unbroken" in one else one["load"])
    assert [load for load, _ in loads] == ["open", "sustained", "closed"]
    assert {one["block"] for one in windows if one["in_flight"] == 4} == {0, 1}
    assert calls_before["block"] == TARGET_CALLS


def test_no_call_fails_when_the_users_nginx_retires_connections(server, files, monkeypatch):
    if "nginx" in MISSING:
        pytest.skip(MISSING["nginx"])
    monkeypatch.setattr(nginx, "GRPC_SETTINGS", ("access_log off", "keepalive_requests 20"))
    leg = Leg(free_port(), server.port, accepts_tls=True, protocol="grpc")
    with Proxy(KINDS["nginx"], TOOLS["nginx"], [leg], files):
        target = f"nginx=grpcs://{leg.listen}?ca=ca.pem"
        runs = ztransport_bench.measure(target=target, in_flight=8, **ORDER, **SHORT)
    assert runs["count"].sum() > 40
    assert not [one["errors"] for one in runs.run.windows if one["errors"]]


def test_the_guides_targets_toml_resolves_paths_from_its_own_folder_and_works_from_pytest(
    server, tmp_path
):
    text = Path("targets.toml").read_text()
    text = text.replace("127.0.0.1:9000", server.plain).replace("127.0.0.1:9443", server.tls)
    Path("targets.toml").write_text(f"blocks = 1\nseconds = 0.2\n{text}")
    (elsewhere := tmp_path / "elsewhere").mkdir()
    (elsewhere / "test_it.py").write_text(
        "import pytest\n@pytest.mark.ztransport_benchmark\ndef test_it(ztransport_cost):\n"
        "    assert ztransport_cost.p50_us > 0 and ztransport_cost.cores is None\n"
        "    assert 'open_p50_ratio' in ztransport_cost.figures\n"
    )
    flags = ["-pztransport_bench.pytest_plugin", "--benchmark=../targets.toml", "-k", "proxy"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *flags], cwd=elsewhere, capture_output=True, check=False
    )
    assert b"1 passed, 1 deselected" in done.stdout, done.stdout.decode()
    assert {one.get("tenant") for one in server.calls} == {None, "eu"}


def test_a_targets_token_file_is_read_again_for_each_use():
    (target,) = targets.parsed("a=grpc://127.0.0.1:1?token_file=token.txt")
    assert target.sent(()) == (("authorization", f"Bearer {TOKEN}"),)
    Path("token.txt").write_text("Basic new\r\n")
    assert target.sent(()) == (("authorization", "Basic new"),)


@pytest.mark.parametrize(
    ("url", "more", "pattern"),
    [
        ("grpc://127.0.0.1:{free}", {}, "refused.*check its URL"),
        ("grpcs://{tls}?ca=other.pem", {}, "TLSError.*check its scheme, ca"),
        ("grpcs://{tls}?ca=ca.pem&server_name=other.example", {}, "TLSError.*other.example"),
        ("grpcs://{tls}?ca=order.json", {}, "its ca: holds no PEM"),
        ("grpcs://{mtls}?ca=ca.pem", {}, "cert"),
        ("grpcs://{plain}?ca=ca.pem", {}, "check its"),
        ("grpc://{tls}", {}, "check its URL"),
        ("grpc://{plain}", {"method": "shop.Orders/Nope", "descriptor_set": None}, "UNIMPLEMENTED"),
        ("grpc://{plain}", {"payload": b'{"count": []}'}, "does not fit shop.Order"),
        ("grpc://{plain}?token_file=wrong.txt", {}, r"UNAUTHENTICATED \(bad \.\.\.\)"),
        ("grpc://{plain}?token_file=missing.txt", {}, "missing.txt: No such file"),
        ("grpc://{plain}?token_file=ca.pem", {}, "the value alone, in one line"),
        ("grpc://{plain}?token=hush", {}, "no option token: .*token_file"),
        ("grpc://me:hush@{plain}", {}, "user or password"),
        ("grpc://{plain}?ca=ca.pem", {}, "ca needs TLS"),
        ("grpcs://{tls}?cert=ca.pem", {}, "both cert and key"),
        ("grpc://{plain}/shop.Orders/Place", {}, "name the call with --method"),
        ("grpc://127.0.0.1", {}, "needs a host and a port"),
        ("grpc://127.0.0.1:70000", {}, "malformed"),
        ("{plain}", {}, "must begin with grpc://"),
        ("zt://{plain}", {}, r"add \?cluster=NAME"),
        ("grpc://{plain}", {"rate": None}, "give --rate, or --capacity"),
        ("grpc://{plain}", {"method": None}, "needs --method"),
    ],
)
def test_a_bad_target_is_named_in_one_line_before_anything_is_recorded(server, url, more, pattern):
    Path("wrong.txt").write_text("hush")
    urls = {"mine": url.format(**vars(server), free=free_port())}
    with pytest.raises(BenchError, match=f"^target mine\\b.*{pattern}") as raised:
        ztransport_bench.measure(target=urls, **{**ORDER, **SHORT, **more})
    assert not re.search("\n|hush", str(raised.value))
    assert not list(Path().glob("results/*"))


def test_a_bad_second_target_is_the_only_output_and_stops_the_run_before_any_load(server):
    words = ["--target", f"a=grpc://{server.plain}", "--target", f"b=grpcs://{server.tls}"]
    done = command(*words, "--method", METHOD, "--rate", 100)
    assert (done.returncode, done.stdout) == (2, "")
    assert re.fullmatch(r"ztransport: target b \(grpcs://.*\n", done.stderr)
    assert len(server.calls) == 3


@pytest.mark.parametrize(
    ("given", "pattern"),
    [
        ({"target": ["a=zt://h:1?cluster=c"] * 2}, "given twice"),
        ({"target": "grpc://h:1?metadata.key=hush"}, "^--target: write NAME=URL"),
        ({"servicer": "a:b"}, "--servicer is for servers that the run starts"),
        ({"rtt": "1ms"}, "--rtt is for servers that the run starts"),
        ({"pattern": "publish"}, "a target gets requests"),
        ({"capacity": True, "in_flight": 4}, "give one of them"),
        ({"capacity": "no"}, "give true or false"),
    ],
)
def test_settings_that_do_not_apply_to_an_external_target_server_are_rejected(given, pattern):
    base = settings.Settings(target="a=zt://127.0.0.1:1?cluster=c", rate=100)
    with pytest.raises(BenchError, match=pattern):
        planning.profile_of(base.changed(given))
