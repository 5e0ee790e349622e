"""`--brokers`: the hop between brokers, their CPU time, and the user's own replicating servicer."""

import dataclasses
import os
import re
import signal
from contextlib import contextmanager

import pytest

import ztransport_bench
from ztransport_bench import proxies
from ztransport_bench.host.errors import BenchError, HandlerError
from ztransport_bench.host.placement import assigned
from ztransport_bench.job import Job
from ztransport_bench.plan import variants, workloads
from ztransport_bench.plan.config_file import read
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.servers import replication
from ztransport_bench.testbed import follower_watch
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Session

MESH = "proxy-sidecars:relay"
REPLICATED = workloads.workload("cluster-replicated")
SERVICER = """
import asyncio, os, time
import ztransport as zt

FAULT, NUMBER = os.environ["FAULT"], int(os.environ["BENCH_BROKER"])
disk, running = asyncio.Lock(), set()

async def copy(message):
    if (FAULT, NUMBER) == ("waits", 2):
        async with disk:
            for _ in range(10):  # Fewer wake-ups would cost little more than the heartbeats.
                await asyncio.sleep(0.01)
    if (FAULT, NUMBER) == ("computes", 2):
        end = time.thread_time() + 0.002
        while time.thread_time() < end:
            pass

async def dial(node, address):
    if FAULT == "own node" and os.environ["BENCH_VARIANT"] != "check":
        address = (await (await node.connect(address, wait=60)).request("other", b"")).decode()
    peer = await node.connect(address, wait=60)
    if FAULT == "bypass":
        return await node.connect((await peer.request("address", b"")).decode())
    return peer

async def serve(node):
    if (FAULT, NUMBER) == ("raises", 2):
        raise zt.NoHandler("a peer is not ready")
    node.handle("copy", copy)
    node.handle("address", lambda message: node.address.encode())
    node.handle("other", lambda message: serve.other.address.encode())
    serve.other = await zt.open_node("127.0.0.1:0", cluster="bench", node_id="x", tls=None)
    serve.other.handle("copy", copy)
    addresses = os.environ["BENCH_PEERS"].split()
    assert len(addresses) == 2
    peers = [await dial(node, one) for one in addresses if not NUMBER and FAULT != "alone"]

    @node.handle("produce")
    async def produce(message):
        copies = [asyncio.create_task(peer.request("copy", b"", timeout=60)) for peer in peers]
        running.update(copies)
        await asyncio.gather(*copies[:1])
"""


def of_three(name):
    return dataclasses.replace(variants.VARIANTS[name], is_cluster=True, followers=2)


@pytest.fixture
def servicer(tmp_path, monkeypatch):
    """Return the settings of a replicating servicer with a planted fault."""
    (tmp_path / "log.py").write_text(SERVICER)
    monkeypatch.chdir(tmp_path)

    def settings(fault):
        monkeypatch.setenv("FAULT", fault)
        own = {"servicer": "log:serve", "method": "produce", "loop": "asyncio"}
        return {"pattern": "cluster", "brokers": 3, "in_flight": 2, **own}

    return settings


@contextmanager
def session_of(settings, *names):
    work = profile_of(Settings(**settings)).custom
    with Session([*map(of_three, names)], (), work=work) as session:
        yield session, work


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ([5], 5),
        ([3, 5], 5),
        ([1, 3, 5], 3),
        ([1, 2, 3, 5], 3),
        ([0, 63], 63),
        ([0, 64], 64),
        ([0, 65], 64),
    ],
)
def test_the_leader_replies_at_a_majority_unless_a_follower_lags_far(stored, expected):
    assert replication.committed_count(stored) == expected


@pytest.mark.parametrize(
    ("cores", "expected"),
    [
        (2, [1, 1, 1, 1]),
        (6, [5, 5, 1, 1]),
        (7, [1, 6, 1, 6]),
        (9, [7, 7, 8, 8]),
        (11, [7, 9, 8, 10]),
    ],
)
def test_followers_get_only_the_cores_that_a_single_broker_leaves(cores, expected):
    (one,), (three,) = (
        assigned(list(range(cores)), lambda core: {core}, is_cluster=True, followers=count)
        for count in (0, 2)
    )
    roles = ("follower_1", "follower_1_sidecar", "follower_2", "follower_2_sidecar")
    assert three == one | dict(zip(roles, expected, strict=True))


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({"brokers": 0}, "--brokers 0"),
        ({"brokers": 10}, "--brokers 10"),
        ({"pattern": None}, "needs --pattern cluster"),
        ({"pattern": "cluster-publish"}, "needs --pattern cluster"),
        ({"handler": "json:loads"}, "give --servicer"),
        ({"servicer": "json:loads", "method": "m", "before": "HEAD"}, "leave out --brokers"),
        ({"pattern": None, "target": "a=zt://127.0.0.1:1?cluster=c"}, "not with --target"),
        ({"pattern": None, "workload": "cluster-echo"}, "--brokers cannot be combined"),
    ],
)
def test_settings_that_cannot_have_followers_are_refused(given, error):
    with pytest.raises(BenchError, match=error):
        profile_of(Settings(**{"pattern": "cluster", "brokers": 3, **given}))


@pytest.mark.parametrize("brokers", [1, 2, 9])
def test_every_size_and_variant_has_the_brokers_of_a_toml_file(brokers, tmp_path):
    (file := tmp_path / "run.toml").write_text(
        f'pattern = "cluster"\nbrokers = {brokers}\nsizes = [128, 4096]\n'
    )
    profile = profile_of(read(file)).resolved({})
    assert {one.followers for one in profile.all_variants} == {brokers - 1}


def test_a_duration_counts_the_start_of_every_broker():
    Job(Settings(pattern="cluster", duration="40s"), "")
    with pytest.raises(BenchError, match="--duration 40s is too short"):
        Job(Settings(pattern="cluster", brokers=9, duration="40s"), "")


def test_make_bench_has_one_row_with_followers_which_displaces_nothing_from_a_duration():
    brief = workloads.profile("brief").resolved({})
    replicated = [one for one in brief.workloads if brief.variants_of(one)[0].followers]
    assert replicated == [REPLICATED.name]
    assert REPLICATED.name not in profile_of(Settings(profile="brief", duration="5min")).workloads


@pytest.mark.slow
def test_the_hop_between_brokers_has_the_variants_security_and_every_process_is_counted():
    proxy = next(one for one in ("nginx", "relay") if one not in proxies.found()[1])
    mesh = of_three(f"proxy-sidecars:{proxy}")
    crashes = []
    with Session([of_three("gateway-tls"), of_three("tls"), mesh], ()) as session:
        session.on_crash = crashes.append
        session.begin(0)
        spec = Asked(mesh, REPLICATED, None, 0.05, 0)
        spent = session.measure(spec).measured.spent
        os.kill(session.stack(mesh).pids["follower_2"][0], signal.SIGKILL)
        session.stack(mesh).programs["follower_2"].wait(60)
        session.report_crashes()
    seen = {
        name: [(one["destination"], one["security"], one["payload_visible"]) for one in hops[-2:]]
        for name, hops in session.cluster_hops.items()
    }
    assert seen == {
        "gateway-tls": [("follower 1", "plain", True), ("follower 2", "plain", True)],
        "tls": [("follower 1", "tls", False), ("follower 2", "tls", False)],
        mesh.name: [("follower 1 sidecar", "mtls", False), ("follower 2 sidecar", "mtls", False)],
    }
    own = spent.parts[0].cpu_s
    sidecars = [used for role, used in own.items() if role.endswith("sidecar")]
    assert (len(sidecars), all(sidecars), all(spent.followers_s)) == (4, True, True)
    assert spent.cpu_s["server_proxy"] == pytest.approx(own["server_proxy"] + sum(sidecars))
    assert spent.cpu_s["broker"] == pytest.approx(own["broker"] + sum(spent.followers_s))
    assert crashes[0]["cause"] == "follower 2 was ended by SIGKILL"


@pytest.mark.slow
def test_a_followers_work_after_the_last_reply_counts_for_its_window(servicer, monkeypatch):
    monkeypatch.setattr("ztransport_bench.testbed.replica_watch.SETTLE_S_MAX", 60)
    with session_of(servicer("computes"), "plain") as (session, work):
        session.restart(0)
        measured = session.measure(Asked(of_three("plain"), work, None, 0.05, 0.03)).measured
    first_us, second_us = measured.followers["cpu_us"]
    assert second_us > 2_000 > first_us
    assert measured.said["seconds"] > 0.002 * measured.said["completed"]


@pytest.mark.slow
def test_a_run_names_the_brokers_that_work_off_a_backlog_and_records_the_followers_part(servicer):
    short = {"variant": "tls", "rate": 200, "blocks": 1, "seconds": 0.5}
    runs = ztransport_bench.measure(**servicer("waits"), **short)
    text = " ".join(str(ztransport_bench.answer(runs)).split())
    # The leader gets the slow follower's replies, so it may be named too.
    assert re.search(r"(Broker|Brokers 0 and) 2 still worked 1 s after", text)
    assert "All 3 brokers share a host" in ztransport_bench.answer(runs).caption
    for row in ztransport_bench.results(runs):
        assert 0 < row["followers_us_per_message"] < row["server_process_us_per_message"]


@pytest.mark.slow
def test_a_broker_that_bypasses_its_sidecar_loses_only_the_mesh(servicer):
    with session_of(servicer("bypass"), "tls", MESH) as (session, _):
        session.begin(0)
        session.hosts.broker.raise_handler_failure()
    assert [one.name for one in session.variants] == ["tls"]
    assert "bypasses the mesh's sidecars" in session.skipped[of_three(MESH).key]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "error"),
    [("own node", "lacks the variant's TLS"), ("alone", "no broker has dialled another")],
)
def test_brokers_that_do_not_use_the_given_nodes_get_no_figure(fault, error, servicer, monkeypatch):
    monkeypatch.setattr(follower_watch, "DIAL_S_MAX", 0.3)
    with session_of(servicer(fault), "plain") as (session, _):
        with pytest.raises(HandlerError, match=error):
            session.begin(0)
        assert not session.cluster_hops


@pytest.mark.slow
def test_the_trial_has_all_brokers_and_names_the_one_that_fails(servicer):
    with pytest.raises(HandlerError, match=r"(?s)in broker 2: NoHandler.*connect with wait="):
        Hosts.local().checked(profile_of(Settings(**servicer("raises"))))


@pytest.mark.slow
def test_a_servicer_that_expects_its_number_is_told_to_give_brokers(servicer):
    with pytest.raises(HandlerError, match="Give --pattern cluster and --brokers"):
        Hosts.local().checked(profile_of(Settings(**servicer("") | {"brokers": None})))
