"""Membership settings: read from Zeebe's configuration, and mapped to the native protocol."""

from __future__ import annotations

import dataclasses
import re
from pathlib import Path
from typing import Any

import pytest

import ztransport as zt
from tests.support import tree
from ztransport._cluster.native import native

BROKER = "ZEEBE_BROKER_CLUSTER_MEMBERSHIP_"


def test_zeebe_membership_settings_have_their_defaults_without_a_config_file() -> None:
    assert zt.zeebe_membership(None, environ={}) == zt.ClusterSettings()


@pytest.mark.parametrize("role", ["broker", "gateway"])
def test_zeebe_membership_settings_are_read_from_the_broker_or_the_gateway_section(
    tmp_path: Path, role: Any
) -> None:
    file = tmp_path / "application.yaml"
    file.write_text(
        f"zeebe:\n  {role}:\n    cluster:\n      membership:\n"
        "        broadcastUpdates: true\n        broadcast-disputes: off\n"
        "        notifySuspect: true\n        gossipInterval: 500ms\n        gossipFanout: 4\n"
        "        probeInterval: PT2.5S\n        probeTimeout: 200\n        suspectProbes: 5\n"
        "        failureTimeout: ${UNSET:1m}\n        syncInterval: 20s\n"
    )
    assert zt.zeebe_membership(file, role, {}) == zt.ClusterSettings(
        broadcast_updates=True,
        broadcast_disputes=False,
        notify_suspect=True,
        gossip_interval_ms=500,
        gossip_fanout=4,
        probe_interval_ms=2_500,
        probe_timeout_ms=200,
        suspect_probes=5,
        failure_timeout_ms=60_000,
        sync_interval_ms=20_000,
    )
    environ = {f"ZEEBE_{role.upper()}_CLUSTER_MEMBERSHIP_GOSSIPFANOUT": "7"}
    assert zt.zeebe_membership(file, role, environ).gossip_fanout == 7


@pytest.mark.parametrize(
    ("key", "value"),
    [("PROBETIMEOUT", "soon"), ("SYNCINTERVAL", "5 weeks"), ("SYNCINTERVAL", "P"),
     ("GOSSIPFANOUT", "-1"), ("GOSSIPFANOUT", "²"), ("NOTIFYSUSPECT", "perhaps"),
     ("SUSPECTPROBES", "9" * 5_000), ("PROBETIMEOUT", "9" * 5_000)],
)  # fmt: skip
def test_an_unparsable_zeebe_membership_setting_is_named_in_the_error(key: str, value: str) -> None:
    with pytest.raises(zt.ConfigurationError, match=BROKER + key):
        zt.zeebe_membership(None, environ={BROKER + key: value})


@pytest.mark.parametrize(
    ("key", "field", "minimum", "maximum"),
    [
        ("GOSSIPINTERVAL", "gossip_interval_ms", 10, 60_000),
        ("GOSSIPFANOUT", "gossip_fanout", 1, 16),
        ("PROBEINTERVAL", "probe_interval_ms", 10, 60_000),
        ("PROBETIMEOUT", "probe_timeout_ms", 1, 60_000),
        ("SUSPECTPROBES", "suspect_probes", 0, 16),
        ("FAILURETIMEOUT", "failure_timeout_ms", 0, 86_400_000),
        ("SYNCINTERVAL", "sync_interval_ms", 10, 86_400_000),
    ],
)
def test_zeebe_membership_settings_are_range_checked(
    key: str, field: str, minimum: int, maximum: int
) -> None:
    def read(value: int) -> Any:
        return getattr(zt.zeebe_membership(None, environ={BROKER + key: str(value)}), field)

    assert [read(minimum), read(maximum)] == [minimum, maximum]
    for value in {max(minimum - 1, 0), maximum + 1} - {minimum}:
        with pytest.raises(zt.ConfigurationError, match=f"{key}.* choose {minimum} to {maximum}"):
            read(value)
        with pytest.raises(zt.ConfigurationError, match=f"{field} is {value}: choose {minimum} to"):
            zt.ClusterSettings(**{field: value})  # type: ignore[arg-type]


def test_an_unknown_zeebe_membership_key_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "application.yaml"
    file.write_text("zeebe.broker.cluster.membership.probeTimeOuts: 1s\n")
    with pytest.raises(zt.ConfigurationError, match="probetimeouts"):
        zt.zeebe_membership(file, environ={})


def test_cluster_settings_map_to_the_native_protocols_parameters() -> None:
    assert native(None) == {}
    chosen = native(zt.ClusterSettings(probe_timeout_ms=20, failure_timeout_ms=7_000))
    assert (chosen["probe_timeout_ms_max"], chosen["probe_timeout_ms_min"]) == (20, 20)
    assert (chosen["suspicion_floor_ms"], chosen["suspicion_ceiling"]) == (7_000, 1)


def test_native_settings_start_from_the_engines_defaults() -> None:
    source = tree.text_of("rust/gossip/src/limits.rs").partition("impl Default for Settings")[2]
    source = source.replace("suspicion_floor: Floor::Additive(", "suspicion_floor_ms: ")
    defaults = {name: int(value) for name, value in re.findall(r"(\w+): (\d[\d_]*)\)?,", source)}
    assert native(zt.ClusterSettings.native()).items() <= defaults.items()


def test_changing_one_native_setting_leaves_the_others() -> None:
    defaults = zt.ClusterSettings.native()
    changed = zt.ClusterSettings.native(failure_timeout_ms=700)
    assert changed == dataclasses.replace(defaults, failure_timeout_ms=700)
    assert native(changed) == {**native(defaults), "suspicion_floor_ms": 700}


@pytest.mark.parametrize(("interval", "timeout"), [(499, 499), (500, 500), (501, 500)])
def test_a_native_probe_timeout_fits_into_the_interval(interval: int, timeout: int) -> None:
    chosen = native(zt.ClusterSettings.native(probe_interval_ms=interval))
    assert chosen["probe_timeout_ms_max"] == timeout
