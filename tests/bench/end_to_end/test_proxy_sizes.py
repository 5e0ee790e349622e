"""A proxy is sized for the run's connections, and one that is too small gives no figure."""

from __future__ import annotations

import resource
from dataclasses import replace

import pytest

from ztransport_bench import proxies
from ztransport_bench.host import environment, tls_settings
from ztransport_bench.plan import variants, workloads
from ztransport_bench.proxies import KINDS, Leg, Tool
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.proxy_sizes import ProxySizes
from ztransport_bench.testbed.session import Session

_, MISSING = proxies.found()
WITH_SLOTS = [
    pytest.param(name, marks=pytest.mark.skipif(name in MISSING, reason=MISSING.get(name, "")))
    for name in ("nginx", "haproxy")
]
WORK = workloads.workload("request-128-x1")


@pytest.mark.parametrize(
    ("changes", "size"),
    [
        ({"window": 1_024}, 512),
        ({"connections": 128}, 512),
        ({"connections": 129}, 1_024),
        ({"connections": 9_000}, 65_536),
        ({"pattern": "publish", "publishers": 100, "subscribers": 100}, 1_024),
        ({"pattern": "grpc", "window": 64}, 512),
        ({"pattern": "grpc", "window": 1_024}, 4_096),
        ({"pattern": "connect", "window": 16}, 512),
        ({"pattern": "connect", "window": 1_024}, 4_096),
    ],
)
def test_the_first_size_is_for_twice_the_connections_of_the_load(changes, size):
    assert ProxySizes(replace(WORK, **changes)).of(variants.VARIANTS["proxy-tls:nginx"]) == size


@pytest.mark.parametrize("protocol", ["zt/1", "grpc", "http", "tcp"])
@pytest.mark.parametrize("name", KINDS)
def test_a_high_limit_on_open_files_changes_no_setting(name, protocol, tmp_path, monkeypatch):
    files = tls_settings.issue(tmp_path)

    def configuration(limit):
        monkeypatch.setattr(environment, "descriptors", lambda: (limit, limit))
        leg = Leg(1, 2, protocol=protocol)
        return KINDS[name].configure(Tool("x", "1", "", ""), [leg], files)

    assert configuration(2_048) == configuration(20_000)


@pytest.mark.slow
@pytest.mark.sample("nginx")
@pytest.mark.parametrize("name", WITH_SLOTS)
def test_a_window_that_outgrows_its_proxy_is_repeated_with_a_larger_one(name):
    variant = variants.VARIANTS[f"proxy-tls:{name}"]
    with Session([variant], {"broker"}) as session:
        session.restart(0)
        (small,) = session.stack(variant).proxies
        session.measure(Asked(variant, replace(WORK, connections=64), None, 0.02, 0.0))
        assert session.stack(variant).proxies == [small]

        outcome = session.measure(Asked(variant, replace(WORK, connections=300), None, 0.02, 0.0))
        assert outcome.mishaps == ()
        assert outcome.measured.said["errors"] == {}
        assert small.program.ended

        session.restart(1)
        (large,) = session.stack(variant).proxies
        session.measure(Asked(variant, replace(WORK, connections=300), None, 0.02, 0.0))
        assert session.stack(variant).proxies == [large]


@pytest.mark.slow
@pytest.mark.skipif("nginx" in MISSING, reason=MISSING.get("nginx", ""))
def test_a_proxy_at_the_limit_on_open_files_gives_no_figure_but_the_remedy(monkeypatch):
    variant = replace(variants.VARIANTS["proxy-tls:nginx"], protocol="grpc")
    work = workloads.workload("grpc-128")
    with Session([variant], {"broker"}, work=work) as session:
        session.restart(0)
        worker = session.stack(variant).pids["server_proxy"][1]
        resource.prlimit(worker, resource.RLIMIT_NOFILE, (200, 200))
        monkeypatch.setattr(environment, "descriptors", lambda: (200, 200))
        outcome = session.measure(Asked(variant, replace(work, window=400), None, 0.05, 0.0))
    assert outcome.measured is None
    assert "limit of 200 open files: raise it with ulimit -n 400" in outcome.mishaps[0]


@pytest.mark.slow
@pytest.mark.skipif("nginx" in MISSING, reason=MISSING.get("nginx", ""))
def test_enlarging_a_clusters_proxy_does_not_fail_the_variant_that_shares_its_broker():
    single = variants.VARIANTS["proxy-tls:nginx"]
    cluster = replace(single, is_cluster=True)
    crowd = replace(workloads.workload("cluster-echo"), connections=270)
    with Session([cluster, single], {"broker", "gateway"}) as session:
        session.restart(0)
        (small,) = session.stack(cluster).proxies
        assert session.measure(Asked(cluster, crowd, None, 0.02, 0.0)).mishaps == ()
        assert small.program.ended
        assert session.measure(Asked(single, WORK, None, 0.02, 0.0)).mishaps == ()
