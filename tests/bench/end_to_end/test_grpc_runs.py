"""`--pattern grpc` and the user's servicers, on real servers, proxies and the edge."""

import csv
import os
import re
import shutil
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

import ztransport_bench
from publish import update_docs
from tests.support import grpc_project
from tests.support.bench_runs import write_run
from tests.support.grpc_project import METHOD, ORDER, command
from tests.support.tools import ROOT
from ztransport.grpc import Status
from ztransport_bench import proxies
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan import variants, workloads
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.proxies import Tool, nginx
from ztransport_bench.record import open_run, statuses
from ztransport_bench.run import calibration
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.stats import statistics
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Session

TOOLS, MISSING = proxies.found()
SHORT = {"blocks": 1, "seconds": 0.2, "in_flight": 8, "rate": [100, 200]}
SERVICERS = """
import grpc, itertools

def serving(place):
    def register(server):
        methods = {"Place": grpc.unary_unary_rpc_method_handler(place)}
        handler = grpc.method_handlers_generic_handler("shop.Orders", methods)
        server.add_generic_rpc_handlers([handler])
    return register

async def each_status(request, context, codes=itertools.cycle(grpc.StatusCode)):
    context.set_code(next(codes))
    return b""

def authorized(request, context):
    assert dict(context.invocation_metadata())["authorization"] == "Bearer mine"
    return b""

async def raising(request, context):
    raise ValueError("boom")

statuses, checking, broken = map(serving, (each_status, authorized, raising))
"""


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    return grpc_project.write(tmp_path_factory.mktemp("project"))


@pytest.fixture(autouse=True)
def project(files, tmp_path, monkeypatch):
    shutil.copytree(files, tmp_path, dirs_exist_ok=True)
    (tmp_path / "mine.py").write_text(SERVICERS)
    monkeypatch.chdir(tmp_path)


def rows(runs):
    return [costs for scene in runs.summary().scenes for costs in scene.costs]


@pytest.mark.sample("edge", "tls", "proxy-tls:envoy", "proxy-tls:haproxy", "proxy-tls:nginx")
@pytest.mark.parametrize(
    "name",
    [one for one in variants.VARIANTS if variants.carries(one, "grpc") and "twin" not in one],
)
def test_every_benchmark_variant_carries_grpc_calls_in_closed_and_open_loop(name):
    variant = variants.VARIANTS[name].speaking("grpc")
    if variant.proxy in MISSING:
        pytest.skip(MISSING[variant.proxy])
    work = workloads.workload("grpc-128")
    with Session([variant], {"broker"}) as session:
        session.begin(0)
        for rate in (None, 500):
            measured = session.measure(Asked(variant, work, rate, 0.2, 0.05)).measured
            assert (measured.said["errors"], measured.said["statuses"]) == ({}, {})
            assert measured.said["bytes"] == 256 * measured.said["completed"] > 0
            assert (measured.said["negotiated"] is not None) == variant.is_encrypted
            assert bool(measured.spent.cpu_s["server_proxy"]) == variant.has_front


def test_after_a_restart_all_threads_of_each_server_are_pinned_to_the_server_core():
    chosen = [one.speaking("grpc") for one in variants.chosen(["plain", "tls"])]
    with Session(chosen, {"broker"}) as session:
        session.restart(1)
        assert sorted(session.stack(one).boots_aside for one in chosen) == [False, True]
        for variant in chosen:
            (pid,) = session.stack(variant).pids["broker"]
            for thread in psutil.Process(pid).threads():
                assert os.sched_getaffinity(thread.id) == {session.placement["broker"]}


def test_the_edge_checks_the_token_and_audits_the_calls():
    edge, work = variants.VARIANTS["edge"].speaking("grpc"), workloads.workload("grpc-128")
    with Session([edge], {"broker"}) as session:
        session.begin(0)
        started = Path(f"/proc/{session.stack(edge).pids['server_proxy'][0]}/cmdline").read_text()
        audit = Path(re.search("--audit\0([^\0]+)", started)[1])
        assert '"generator"' in "".join(one.read_text() for one in audit.glob("*.jsonl"))
        agent = session.hosts.broker
        agent.open_edge(replace(agent._credentials, authorization="Bearer forged"))
        result = session.measure(Asked(edge, work, None, 1.0, 0.0, calls_max=2)).measured.said
        assert result["statuses"] == {"UNAUTHENTICATED": 2}
    assert not audit.exists()


@pytest.mark.sample("grpcio-grpc.aio")
@pytest.mark.parametrize(
    ("server", "title"), [("ztransport", "ztransport.grpc"), ("grpcio", "grpc.aio")]
)
def test_the_guides_servicer_runs_on_both_the_ztransport_and_the_grpcio_server(server, title):
    runs = ztransport_bench.measure(
        servicer="service:register", server=server, variant="plain,mtls", **ORDER, **SHORT
    )
    assert f"{METHOD}, 7 B, service:register on {title}" in str(ztransport_bench.answer(runs))
    assert all(one.completed and not one.statuses for one in rows(runs))


def test_each_grpc_status_is_counted_by_code_as_a_failure_or_a_rejection():
    words = "--variant tls --blocks 1 --seconds 0.4 --in-flight 8 --rate 500 --rate 600 --csv a.csv"
    done = command("--servicer", "mine:statuses", "--method", METHOD, *words.split())
    assert done.returncode == 0, done.stderr
    assert re.search(r"Calls ended with.*NOT_FOUND\s[\d,]+\s\(\d", done.stdout, re.DOTALL)
    assert len(done.stdout.splitlines()) <= 24
    for one in rows(ztransport_bench.load(ztransport_bench.latest())):
        assert set(one.statuses) == {status.name for status in Status}
        assert one.failed == sum(one.statuses.get(name, 0) for name in statuses.FAILURES)
        assert one.failed + one.rejected == sum(one.statuses.values())
    table = csv.DictReader(Path("a.csv").read_text().splitlines())
    assert ["DATA_LOSS=" in one["statuses"] for one in table] == [True] * 3


def test_the_servicer_gets_the_users_authorization_through_the_edge():
    metadata = {"Authorization": "Bearer mine"}
    runs = ztransport_bench.measure(
        servicer="mine:checking", method=METHOD, variant="edge", metadata=metadata, **SHORT
    )
    assert all(one.completed and not one.statuses for one in rows(runs))


def test_a_payload_folder_of_json_files_supplies_a_different_request_per_file():
    Path("orders").mkdir()
    for item in ("tea", "coffee"):
        Path("orders", item).write_text(f'\ufeff{{"item": "{item}"}}')
    settings = {**ORDER, "payload": "orders", "variant": "plain"}
    for one in rows(ztransport_bench.measure(servicer="service:register", **settings, **SHORT)):
        assert one.statuses["NOT_FOUND"] == pytest.approx(one.offered / 2, abs=4)


def test_a_bad_file_of_a_payload_folder_is_named():
    Path("mixed").mkdir()
    for name, text in {"100.json": "{}", "17.json": '{"itme": 1}'}.items():
        Path("mixed", name).write_text(text)
    with pytest.raises(BenchError, match=r"mixed/17\.json does not fit"):
        profile_of(Settings(servicer="service:register", **{**ORDER, "payload": "mixed"}))


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"method": "shop.Orders/Nope", "descriptor_set": None}, "register: .*Nope.*UNIMPLEMENTED"),
        ({"descriptor_set": None}, "register: .*JSON needs --descriptor-set"),
        ({"servicer": "mine:broken"}, "mine:broken: .*UNKNOWN .*boom.*raised an exception$"),
        ({"servicer": "nowhere:register"}, "there is no module nowhere"),
        ({"method": "shop.Orders/Plaice"}, "no method .*did you mean shop.Orders/Place"),
        ({"method": "shop.Orders/Follow"}, "is a streaming method"),
        ({"method": "Place"}, "write package.Service/Method"),
        ({"method": None}, "--servicer needs --method"),
        ({"servicer": None}, "--method names a call of --servicer or --target"),
        ({"payload": b'{"itme": 1}'}, 'does not fit shop.Order: .*no field named "itme"'),
        ({"payload": b'{"count": "two"}'}, "does not fit shop.Order: .*count"),
        ({"payload": b"[]"}, "does not fit shop.Order: it is not a JSON object"),
        ({"payload": b"{\xff"}, "does not fit shop.Order"),
        ({"descriptor_set": "shop.proto"}, "shop.proto is not a descriptor set: make it with"),
        ({"pattern": "publish"}, "--servicer is for gRPC"),
        ({"handler": "mine:raising"}, "--handler is for ZT/1"),
        ({"loop": "trio"}, "choose among asyncio, uvloop"),
        ({"server": "java"}, "choose among ztransport, grpcio"),
        ({"variant": "proxy-mesh:nginx"}, "has no gRPC"),
        ({"metadata": "grpc-timeout=1S"}, "gRPC reserves"),
    ],
)
def test_an_invalid_grpc_setting_fails_in_one_line_before_anything_is_recorded(settings, message):
    with pytest.raises(BenchError, match=message) as raised:
        ztransport_bench.measure(**{"servicer": "service:register", **ORDER, **settings})
    assert "\n" not in str(raised.value)
    assert not list(Path().glob("results/*"))


def test_a_grpc_only_run_uses_every_system_proxy_and_a_pypi_build_only_without_any():
    def chosen(**is_repack):
        tools = {name: Tool("", "", "", "", is_repack=one) for name, one in is_repack.items()}
        profile = profile_of(Settings(pattern="grpc")).resolved(tools)
        assert profile.variants[-1] == "edge"
        return [one.proxy for one in profile.all_variants if one.proxy]

    assert chosen(nginx=False, haproxy=False, envoy=True) == ["nginx", "haproxy"]
    assert chosen(haproxy=True, envoy=True) == ["haproxy"]
    assert chosen() == ["nginx"]  # With no proxy installed, the run reports nginx as missing.


def test_the_default_run_measures_grpc_six_times_on_each_variant_that_supports_it():
    profile = workloads.profile("quick").resolved({"nginx": Tool("", "", "", "")})
    found = dict.fromkeys(profile.workloads, Calibration(calibration.WINDOW_S / 100, {}, True, 0))
    places = list(Schedule(profile, found, {}, 1).places())
    own = [one for one in places if one.cell.workload == "grpc-128"]
    assert len({one.block for one in own}) == 6
    others = {one.cell.variant for one in places if "grpc" not in one.cell.workload}
    assert others ^ {one.cell.variant for one in own} == {
        "edge",
        "gateway-tls",
        "proxy-mtls:nginx",
        "proxy-sidecars:nginx",
    }


def test_the_documented_nginx_conf_has_the_settings_that_the_benchmark_measures():
    recipe = (ROOT / "docs/proxies/nginx.conf").read_text()
    upstream = re.search(r"upstream (\w+) \{(.*?)\}", recipe, re.DOTALL)
    assert set(re.findall(r"grpc_pass grpc://(\S+);", recipe)) == {upstream[1]}
    assert all(f"{one};" in upstream[2] for one in nginx.UPSTREAM_SETTINGS)
    assert all(f"{one};" in recipe.replace(upstream[0], "") for one in nginx.GRPC_SETTINGS)


def test_the_results_page_states_the_cpu_of_a_proxy_as_a_multiple_of_in_process_tls(tmp_path):
    costs = {
        "plain": {"broker": 4.0},
        "tls": {"broker": 5.0},
        "proxy-tls:nginx": {"broker": 10.0, "server_proxy": 20.0},
        "proxy-mtls:nginx": {"broker": 10.0, "server_proxy": 20.0},
        "edge": {"broker": 5.0, "server_proxy": 45.0},
    }
    run = open_run(
        write_run(tmp_path / "run", costs, workloads=("request-128", "grpc-128"), noise=0.001)
    )
    run.manifest["scenario"]["grpc"] = ["grpc-128"]
    summary = statistics.summarise(run)
    section = update_docs.grpc(run.path, summary)
    assert "With TLS at nginx, a call takes 6.0 times as much (6.0 to 6.0)." in section
    assert "With TLS at the edge, a call takes 10 times as much (" in section
    assert re.search(r"\| TLS at the edge .* -92 % ", section)
    assert "TLS at the edge: " in update_docs.grpc_chart(summary)
