"""The pattern `cluster`: its hops, its cores, its place in the default run, and its summary."""

import dataclasses
import io
import itertools
import json
import re
import socket
from collections import Counter
from pathlib import Path

import pytest

from tests.support.bench_results import compared, result_of
from tests.support.bench_runs import manifest, window
from ztransport_bench import measure, proxies
from ztransport_bench.host.errors import BenchError, InvalidMeasurement
from ztransport_bench.host.progress import Progress
from ztransport_bench.plan import variants, workloads
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record import Run
from ztransport_bench.report import answer, page, provisional, verbose
from ztransport_bench.result import evaluate
from ztransport_bench.run.blocks import Cell
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule
from ztransport_bench.stats import statistics
from ztransport_bench.testbed import stack
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Session
from ztransport_bench.testbed.tap.hop import Capture

QUICK = workloads.profile("quick")
ADDED_US = {"plain": 0, "plain-twin-1": 0, "tls": 5, "mtls": 5, "proxy-tls:nginx": 45}
PLAIN_US = {"cluster-echo": 25, "cluster-json": 75, "connections-64-x1": 15, "grpc-64-x1": 30}
SHARED = {"generator": 0, "client_proxy": 0, "server_proxy": 1, "gateway": 1, "broker": 1}


def cluster(name):
    return dataclasses.replace(variants.VARIANTS[name], is_cluster=True)


@pytest.mark.slow
def test_a_capture_of_the_inner_hop_shows_the_payload_behind_a_proxy_but_not_with_tls():
    names = ("gateway-tls", "tls", "mtls", "proxy-tls:relay")
    with Session([cluster(one) for one in names], ()) as session:
        session.begin(0)
        assert not any(one.captures for one in session.hosts.broker.stacks.values())
    seen = {
        name: [(one["destination"], one["security"], one["payload_visible"]) for one in hops]
        for name, hops in session.cluster_hops.items()
    }
    assert seen == {
        "gateway-tls": [("gateway", "tls", False), ("broker", "plain", True)],
        "tls": [("gateway", "tls", False), ("broker", "tls", False)],
        "mtls": [("gateway", "mtls", False), ("broker", "mtls", False)],
        "proxy-tls:relay": [
            ("proxy", "tls", False),
            ("gateway", "plain", True),
            ("broker", "plain", True),
        ],
    }


@pytest.mark.slow
@pytest.mark.sample("nginx")
@pytest.mark.parametrize("proxy", ["nginx", "envoy", "haproxy", "relay"])
def test_a_mesh_hides_the_payload_between_its_sidecars_and_pays_for_all_three_proxies(proxy):
    if reason := proxies.found()[1].get(proxy):
        pytest.skip(reason)
    mesh = cluster(f"proxy-sidecars:{proxy}")
    with Session([mesh], ()) as session:
        session.begin(0)
        spent = session.measure(
            Asked(mesh, QUICK.work("cluster-echo"), None, 0.1, 0)
        ).measured.spent
    hops = session.cluster_hops[mesh.name]
    assert [(one["destination"], one["security"], one["payload_visible"]) for one in hops] == [
        ("proxy", "tls", False),
        ("gateway", "plain", True),
        ("gateway sidecar", "plain", True),
        ("broker sidecar", "mtls", False),
        ("broker", "plain", True),
    ]
    each = [
        spent.parts[0].cpu_s[one] for one in ("server_proxy", "gateway_sidecar", "broker_sidecar")
    ]
    assert all(each)
    assert spent.cpu_s["server_proxy"] == pytest.approx(sum(each))


@pytest.mark.slow
def test_an_abandoned_handshake_does_not_change_what_a_capture_shows(monkeypatch):
    real = Capture.found

    def with_abandoned(capture, payload):
        towards, back = capture.connections[0]
        capture.connections.insert(0, (towards[: 5 + int.from_bytes(towards[3:5])], back))
        return real(capture, payload)

    monkeypatch.setattr(Capture, "found", with_abandoned)
    with Session([cluster("mtls")], ()) as session:
        session.begin(0)
    assert [one["security"] for one in session.cluster_hops["mtls"]] == ["mtls", "mtls"]


def test_a_mesh_exists_only_in_a_cluster():
    with pytest.raises(BenchError, match="proxy-sidecars:nginx needs --pattern cluster"):
        profile_of(Settings(size=128, variant="proxy-sidecars:nginx"))
    assert all(one.is_cluster for one in QUICK.resolved({}).all_variants if one.has_sidecars)


@pytest.mark.slow
def test_a_hop_that_is_less_secure_than_its_variant_ends_the_run(monkeypatch):
    real = stack._security
    monkeypatch.setattr(stack, "_security", lambda _, files, dials: real("tls", files, dials=dials))
    with Session([cluster("mtls")], ()) as session:
        with pytest.raises(InvalidMeasurement, match="must be mtls, but a capture shows tls"):
            session.begin(0)
        assert not session.cluster_hops


@pytest.mark.slow
@pytest.mark.sample("broker")
@pytest.mark.parametrize("handler", [None, lambda _: None], ids=["broker", "handler"])
def test_every_message_published_in_a_cluster_is_delivered_through_its_gateway(handler, tmp_path):
    names = ["tls", "proxy-sidecars:relay"]
    short = {"blocks": 1, "seconds": 0.2, "in_flight": 4, "variant": names, "directory": tmp_path}
    run = measure(
        pattern="cluster-publish", handler=handler, size=512, rate=[200, 300], **short
    ).run
    assert list(run.manifest["cluster_hops"]) == names
    own = [one.stored for one in statistics.measured(run)]
    assert {one["variant"] for one in own if one["rate_asked"] == 300} == {*names}
    for one in own:
        assert (one["count"], one["errors"]) == (one["sent"], {})
        assert one["cpu_us"]["gateway"]


def test_only_the_pattern_cluster_publish_puts_a_gateway_before_the_queues():
    direct, deployed = (
        profile_of(Settings(pattern=name)).custom for name in ("publish", "cluster-publish")
    )
    assert (direct.traffic, direct.is_cluster, direct.publishers) == ("publish", False, 1)
    assert (deployed.traffic, deployed.is_cluster, deployed.publishers) == ("publish", True, 64)


def test_the_default_run_opens_with_the_cluster_and_keeps_the_earlier_workloads():
    assert QUICK.lead == QUICK.workloads[:1] == ("cluster-echo",)
    for name in ("cluster-json", "grpc-128", "connections-64-x1"):
        assert QUICK.blocks_of(name) == range(6)
    order = QUICK.work("cluster-json")
    assert (len(order.payload), "items" in json.loads(order.payload)) == (order.payload_bytes, True)


def test_the_stated_rate_has_rounds_from_the_first_block_on_and_unshown_workloads_have_one():
    found = dict.fromkeys(QUICK.workloads, Calibration(0.0005, {}, True, 0.0, least_rate=2e4))

    def rounds(profile, workload, rate):
        places = Schedule(profile.resolved({}), found, {"cluster-echo": [2_000]}, 1).places()
        cell = Cell("tls", workload, "open" if rate else "closed", rate)
        return list(Counter(one.block for one in places if one.cell == cell).values())

    assert rounds(QUICK, "cluster-echo", 2_000) == [9] * 6
    assert rounds(QUICK, "request-128", None) == [1] * 6


def test_the_variants_of_a_round_share_arrival_times_that_no_other_round_has():
    profile = profile_of(Settings(pattern="publish", rate=2_000, blocks=1)).resolved({})
    found = {"custom": Calibration(0.0005, {}, True, 0.0, least_rate=2e4)}
    schedule = Schedule(profile, found, {"custom": [2_000]}, 1)
    lines = [
        (one.round, schedule.asked(one, 1e5)._load_options(""))
        for one in schedule.places()
        if one.cell.rate
    ]
    seeds = {(number, line["load"]["seed"]) for number, line in lines}
    assert len(seeds) == len({seed for _, seed in seeds}) == 10
    assert len({line["keep"] for _, line in lines}) == 1


def test_a_block_connects_once_for_its_requests_and_once_for_its_publishers():
    brief = workloads.profile("brief").resolved({})
    found = dict.fromkeys(brief.workloads, Calibration(0.0005, {}, True, 0.0, least_rate=2e4))
    schedule = Schedule(brief, found, dict.fromkeys(brief.workloads, (2_000,)), 1)
    own = (one for one in schedule.places() if (one.block, one.cell.variant) == (0, "tls"))
    specs = [schedule.asked(place, 1e5) for place in own]
    assert len({spec._load_options("")["keep"] for spec in specs if spec.work.is_cluster}) == 2


def test_windows_at_a_low_rate_grow_until_there_is_a_p99_unless_seconds_is_given():
    assert profile_of(Settings(rate=100)).open_s_at(100) * 100 * 12 > 1_000
    assert profile_of(Settings(rate=100, seconds=0.8)).open_s_at(100) == pytest.approx(0.5)


def default_run(blocks=6, works=PLAIN_US, cores=SHARED, machine=(), reasons=()):
    windows = []
    for block, work, name in itertools.product(range(blocks), works, ADDED_US):
        us = (works[work] + ADDED_US[name]) * (1.002 if block % 2 and name != "plain" else 1)
        proxy = 40 if "proxy" in name else 0
        own = {"costs": {"broker": us - proxy, "server_proxy": proxy}, "workload": work}
        found = [window(name, block, load="closed", count=round(1e6 / us), **own)]
        if work == "cluster-echo":
            times = {"latencies_ns": [round(us * 1e4)] * 200, "reasons": reasons}
            found.append(window(name, block, count=2_000, **times, **own) | {"rate_asked": 2_000})
        windows += [one | {"generation": block} for one in found]
    made = manifest(ADDED_US, works, blocks=blocks) | {"complete": True}
    made["environment"]["machine"] = dict(machine)
    made["scenario"]["titles"] = {name: workloads.workload(name).title for name in works}
    if "cluster-echo" in works:
        lead = list(QUICK.lead)
        made["scenario"] |= {
            "cluster": [*lead, "cluster-json"],
            "lead": lead,
            "shown": [*lead, *QUICK.featured],
        }
        made["scenario"]["cluster_placement"] = cores
    return Run(Path("made"), made, windows)


def screen(**changes):
    return str(answer.of(evaluate(default_run(**changes))))


@pytest.mark.parametrize(
    ("work", "load", "is_used"),
    [
        ("cluster-echo", "open", True),
        ("cluster-json", "closed", True),
        ("connect-128", "closed", False),
        ("connections-64-x1", "open", False),
    ],
)
def test_one_disturbed_window_makes_the_summary_rough_only_if_a_figure_uses_it(work, load, is_used):
    run = default_run(works=PLAIN_US | {"connect-128": 100})
    latencies = [one for one in run.windows if one["load"] == "open"]
    run.windows.extend(one | {"workload": "connections-64-x1"} for one in latencies)
    first = next(one for one in run.windows if (one["workload"], one["load"]) == (work, load))
    first.update(valid=False, reasons=["generator-bound: send delay p99 2.4 ms > 2 ms"])
    summary = statistics.summarise(run)
    text = str(answer.of(result_of(summary)))
    assert ("busy" in text, bool(re.search(r"\b[Rr]ough\b", text))) == (
        work == "cluster-echo",
        is_used,
    )
    assert "rough: with disturbed windows" in verbose.details(result_of(summary))


def test_an_interrupted_run_does_not_recommend_a_variant_for_being_measured_first():
    run = default_run(blocks=1)
    run.manifest["complete"] = False
    run.windows[:] = [
        one for one in run.windows if one["load"] == "closed" or "proxy" in one["variant"]
    ]
    text = answer.of(evaluate(run)).recommendation
    assert text.startswith("Use TLS in the process on every hop")


def test_the_cpu_time_of_a_slow_handler_keeps_the_digit_in_which_variants_differ():
    text = str(answer.of(evaluate(default_run(works={"cluster-json": 1_049}))))
    assert re.search(r"^plaintext .* 1,050$", text, re.MULTILINE)
    assert re.search(r"^TLS at nginx .* 1,060 +\+ 40\.0$", text, re.MULTILINE)


def test_compare_names_the_load_after_a_long_title():
    run = default_run()
    run.manifest["scenario"]["titles"]["cluster-echo"] = "long " * 20 + "title"
    assert "title at 2,000 messages/s" in str(compared(run, run))


def test_the_summary_gives_the_added_cpu_time_and_then_what_it_means():
    lines = screen().splitlines()
    assert max(map(len, lines)) <= 80
    text = " ".join(screen().split())
    for part in (
        "Use TLS in the process on every hop,",
        "It adds 20 % ±1 to the CPU time.",
        "Servers and proxies shared one core",
        "median p90",
    ):
        assert part in text
    assert "1 request each" not in text


def test_the_summary_says_that_time_was_up_only_if_planned_blocks_are_missing():
    run = default_run(blocks=9)
    windows = [one for one in run.windows if one["load"] == "closed" or one["block"] >= 3]
    for kept, said in ((9, False), (8, True)):
        own = Run(Path("made"), run.manifest, [one for one in windows if one["block"] < kept])
        text = " ".join(str(answer.of(evaluate(own))).split())
        assert ("time limit ended" in text, "after 8 of 9 blocks" in text) == (said, said)


def test_the_summary_follows_the_placement_and_names_smt_and_throttling():
    text = " ".join(screen(cores=SHARED | {"gateway": 2, "server_proxy": 3}).split())
    assert "The servers had 2 cores; the proxy in front had its own core." in text
    assert "shared" not in text
    assert "SMT threads of one core" in " ".join(screen(machine={"smt_threads": [[0, 1]]}).split())
    assert "quota throttled 30 of" in " ".join(screen(reasons=["throttled: quota"]).split())


def test_the_first_answer_has_figures_and_is_redrawn_only_on_a_terminal(monkeypatch):
    assert re.search(r"TLS in the process +33,300 ", provisional.text(default_run(blocks=3)))
    monkeypatch.setenv("TERM", "xterm")
    for is_terminal in (True, False):
        stream = type("Stream", (io.StringIO,), {"isatty": lambda _, own=is_terminal: own})()
        with Progress(stream) as progress:
            progress.preview(lambda: "wide")
            progress.preview(lambda: "narrow")
        assert "wide" in stream.getvalue()
        assert ("\x1b[2Knarrow" in stream.getvalue()) == is_terminal


def test_compare_with_an_older_default_run_compares_what_both_have():
    old, new = default_run(works={"connections-64-x1": 15}), default_run()
    for found in (compared(old, new), compared(new, old)):
        assert (len(found.tables), found.faults, found.regressions) == (1, [], [])


def test_the_page_marks_the_encrypted_hops():
    run = default_run()
    text = page.render(evaluate(run))
    for label in ("Every hop encrypted", "First hop only", "gateway", "nginx", "TLS"):
        assert f">{label}</text>" in text


def test_the_port_for_capturing_a_proxy_pair_stays_reserved_until_it_is_used():
    pair = variants.VARIANTS["proxy-mtls:relay"]
    with Session([pair], {"broker"}) as session, socket.socket() as other:
        session.restart(0)
        with pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", session.stack(pair).spare.upstream_port))
        session.verify(pair)
    assert pair.key in session.hops
