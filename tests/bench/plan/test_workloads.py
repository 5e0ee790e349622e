"""The shipped workloads, profiles and variants, their overrides, and the order of windows."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import groupby

import pytest

from ztransport_bench.cli import listing
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan import options, variants, workloads
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.proxies import KINDS, Tool
from ztransport_bench.run import blocks, calibration

QUICK = workloads.profile("quick")
NAMES = ["plain", "tls", "mtls"]
SERIES = [blocks.Series("a", None, 4), blocks.Series("a", 1e3), blocks.Series("b", None, 1)]


def test_the_presets_cover_every_pattern_and_a_range_of_sizes_and_connections() -> None:
    every = workloads.load_workloads().values()
    assert {one.pattern for one in every} == {"request", "publish", "connect", "grpc", "cluster"}
    assert {1, 8, 64, 512} <= {one.connections for one in every}
    assert {128, 4 << 10, 64 << 10, 1 << 20} <= {one.payload_bytes for one in every}
    assert {1, 8} <= {one.subscribers for one in every if one.pattern == "publish"}
    assert {one.via for one in every} == {"broker", "gateway"}
    assert len({one.title for one in every}) == len(every)


def test_every_profile_names_existing_variants_and_workloads_and_has_a_plaintext_control() -> None:
    for profile in workloads.load_profiles().values():
        assert len(variants.resolved(profile.variants, {})) == len(profile.variants)
        assert all(workloads.workload(name) for name in profile.workloads)
        assert {variants.PLAIN, variants.CONTROLS[0]} <= set(profile.variants)


def test_the_standard_profile_keeps_its_26_variants() -> None:
    shapes = {
        "nginx": ("plain", "tls", "mesh", "mtls", "sidecars"),
        "haproxy": ("plain", "tls", "mtls", "sidecars"),
        "envoy": ("plain", "tls", "mesh", "mtls", "sidecars"),
        "stunnel": ("tls",),
        "relay": ("plain", "tls", "mtls", "sidecars"),
    }
    direct = ["plain", "plain-twin-1", "plain-twin-2", "gateway-tls", "tls", "mtls"]
    proxied = [f"proxy-{shape}:{proxy}" for proxy in shapes for shape in shapes[proxy]]
    assert workloads.profile("standard").variants == (*direct, *proxied, "edge")


def test_a_preferred_proxy_without_http2_carries_no_grpc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(variants, "PREFERRED", ("stunnel", "nginx"))
    tools = {"stunnel": Tool("x", "1", "", ""), "nginx": Tool("x", "1", "", "", is_repack=True)}
    assert not variants.carries("proxy-tls:stunnel", "grpc")
    for protocol, proxy in (("zt/1", "stunnel"), ("grpc", "nginx")):
        (variant,) = variants.resolved(["proxy-tls:auto"], tools, protocols=[protocol])
        assert variant.proxy == proxy


@pytest.mark.parametrize("table", [{"pattern": "request"}, {"payload_byte": 1}])
def test_a_workload_with_a_missing_or_unknown_key_is_rejected(table: dict[str, object]) -> None:
    with pytest.raises(ValueError, match="^mine: .*payload_byte"):
        workloads.parsed(workloads.Workload, "mine", table)


def test_an_unknown_workload_profile_or_variant_gives_an_error_that_lists_the_choices() -> None:
    for call in (
        lambda: workloads.workload("nothing"),
        lambda: workloads.profile("nothing"),
        lambda: variants.chosen(["nothing"]),
    ):
        with pytest.raises(BenchError, match=r"^there is no \w+ nothing: choose among [^\n]+$"):
            call()
    with pytest.raises(BenchError, match="no nothing to leave out"):
        options.changed(QUICK, without=["nothing"])
    with pytest.raises(BenchError, match="no variant is left"):
        options.changed(QUICK, only=["tls"], without=["tls"])


def test_a_variant_or_workload_named_twice_is_measured_once() -> None:
    twice = options.changed(QUICK, only=["tls", "tls"], works=["connect-128", "connect-128"])
    assert (twice.variants, twice.workloads) == (("tls",), ("connect-128",))


@pytest.mark.parametrize("seconds", [math.nan, math.inf, -1.0, 0.0, 0.049, 600.1, 1e300])
def test_a_seconds_option_outside_its_allowed_range_is_rejected(seconds: float) -> None:
    with pytest.raises(BenchError, match=r"^--seconds \S+: give a number from 0.05 to 600.0$"):
        options.changed(QUICK, seconds=seconds)


@pytest.mark.parametrize("blocks", [-1, 0, options.BLOCKS_MAX + 1, 10**30])
def test_a_blocks_option_outside_1_to_1000_is_rejected(blocks: int) -> None:
    with pytest.raises(BenchError, match=r"^--blocks \S+: give a number from 1 to 1,000$"):
        options.changed(QUICK, blocks=blocks)


def test_the_blocks_and_seconds_options_accept_their_minimum_and_maximum_values() -> None:
    for count in (1, options.BLOCKS_MAX):
        assert options.changed(QUICK, blocks=count).blocks == count
    for seconds in (options.SECONDS_MIN, options.SECONDS_MAX):
        changed = options.changed(QUICK, seconds=seconds)
        assert changed.open_s + changed.closed_s == pytest.approx(seconds)


def test_every_proxy_has_a_variant_for_each_topology_it_supports() -> None:
    for kind in KINDS.values():
        of_kind = {one.shape for one in variants.VARIANTS.values() if one.proxy == kind.name}
        assert of_kind == set(kind.shapes)
    assert "proxy-plain:stunnel" not in variants.VARIANTS
    assert {"proxy-mesh:nginx", "proxy-mesh:envoy"} <= set(variants.VARIANTS)


def test_each_round_measures_every_variant_once_in_an_order_determined_by_the_seed() -> None:
    first, again = (list(blocks.plan(NAMES, SERIES, 3, seed=7)) for _ in range(2))
    assert first == again
    rounds = [
        [place.cell.variant for place in own]
        for _, own in groupby(first, lambda p: (p.block, p.cell.workload, p.cell.rate, p.round))
    ]
    assert [sorted({*one} - {"reference"}) for one in rounds] == [sorted(NAMES)] * 3 * 6
    assert [len(one) - len(NAMES) for one in rounds] == [1, 0, 1, 0, 0, 1] * 3
    assert len(set(map(tuple, rounds))) > 6


def test_only_variants_that_are_compared_with_each_other_share_a_seed_for_arrival_times() -> None:
    places = blocks.plan(NAMES, SERIES, 2, seed=7)
    seeds: dict[tuple, set[int]] = {}
    for place in places:
        key = place.block, place.cell.workload, place.cell.rate
        seeds.setdefault(key, set()).add(blocks.schedule_seed(place, 7))
    assert all(len(drawn) == 1 for drawn in seeds.values())
    assert len(set.union(*seeds.values())) == len(seeds) == 2 * 3


def test_the_default_run_ends_within_four_and_a_half_minutes():
    assert QUICK.seconds_max <= 270


def test_the_list_gives_a_profiles_minutes_with_calibration_and_connecting():
    rows = {name: minutes for name, *_, minutes in listing._profiles()}
    assert (rows["brief"], rows["quick"]) == ("3", "4")


def test_the_brief_run_ends_within_200_seconds_with_six_blocks_of_every_workload():
    brief = workloads.profile("brief")
    assert brief.seconds_max <= 200
    assert min(len(brief.blocks_of(name)) for name in brief.workloads) == 6


def test_the_default_run_leads_with_64_clients_and_searches_no_concurrency():
    works = list(map(QUICK.work, QUICK.workloads))
    assert (works[0].connections, works[0].window) == (64, 1)
    assert all(one.window_is_fixed for one in works)
    assert QUICK.work("request-128").in_flight == 1_024


def test_an_own_workload_keeps_its_search_and_its_longer_windows():
    profile = profile_of(Settings(rate=10))
    assert not profile.custom.window_is_fixed
    assert (profile.blocks, profile.open_s, profile.closed_s) == (12, 0.5, 0.3)


def test_overrides_replace_a_profiles_workloads_blocks_and_seconds():
    changed = options.changed(QUICK, works=["connect-128"], blocks=2, seconds=0.4)
    assert (changed.workloads, changed.throughput_only, changed.blocks) == (("connect-128",), (), 2)
    assert (changed.open_s, changed.closed_s) == pytest.approx((0.25, 0.15))
    assert options.changed(QUICK) == QUICK


def test_the_auto_proxy_choice_is_the_first_system_proxy_or_else_the_built_in_relay():
    real, repack = Tool("", "", "", ""), Tool("", "", "", "", is_repack=True)

    def proxies(tools, without=()):
        return {one.proxy for one in variants.resolved(QUICK.variants, tools, without)} - {None}

    assert proxies({"haproxy": real, "nginx": real}) == {"nginx"}
    assert proxies({"haproxy": real, "nginx": real}, ["nginx"]) == {"haproxy"}
    assert proxies({"nginx": repack}) == {"relay"}
    assert proxies({}, ["relay"]) == set()


@pytest.mark.parametrize(
    ("rates", "peak", "expected"),
    [
        ((), 100_000, [1_000, 10_000, 50_000]),
        ((20_000,), 100_000, [1_000, 20_000, 50_000]),
        ((900_000,), 100_000, [1_000, 10_000, 900_000]),
        ((500, 700), 100_000, [500, 700]),
        ((), 100, [10, 50]),
    ],
)
def test_the_offered_rates_include_those_that_the_user_chose(rates, peak, expected):
    profile = replace(QUICK.focused(), rates=rates, sweep=(0.1, 1, 5))
    work = replace(workloads.workload("request-128-x64"), rate_share=0.1)
    assert calibration.sweep(profile, work, peak) == expected


def test_only_the_default_run_measures_a_single_rate_instead_of_a_sweep_of_three():
    assert (QUICK.latency_rate, QUICK.steps) == (5_000, ())
    for given in ({"rate": 1_000}, {"workload": "request-128"}, {"profile": "standard"}):
        assert len(profile_of(Settings(**given)).steps) == 3
