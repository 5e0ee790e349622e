"""Limits take effect, and raising one raises those that depend on it and were not given."""

import dataclasses
import pickle

import pytest

import ztransport as zt
from tests.support.backends import open_node, pair, trio_only
from ztransport.cli._node import node_arguments, node_table
from ztransport.cli._settings import Settings

MIB = 1 << 20


@trio_only
@pytest.mark.parametrize(
    ("given", "raised"),
    [
        ({"message_bytes_max": 8 * MIB}, {}),
        ({"message_bytes_max": 8 * MIB + 1}, {"connection_bytes_max": 32 * MIB + 4}),
        (
            {"message_bytes_max": 1 << 30},
            {"connection_bytes_max": 4 << 30, "pending_bytes_max": 1 << 30},
        ),
        ({"ping_interval_ms": 7_500}, {}),
        ({"ping_interval_ms": 7_501}, {"liveness_timeout_ms": 22_503}),
        ({"grpc_ping_interval_ms": 119_999}, {}),
        ({"grpc_ping_interval_ms": 120_000}, {"grpc_liveness_timeout_ms": 240_000}),
    ],
)
async def test_a_limit_raises_its_dependents_only_where_it_needs_them(backend, given, raised):
    limits = zt.Limits(**given)
    assert limits.by_name() == zt.Limits().by_name() | given | raised
    assert {type(value) for value in limits.by_name().values()} == {int}
    assert dataclasses.replace(zt.Limits(), **given) == limits == pickle.loads(pickle.dumps(limits))
    options = {"cluster": "c", "plaintext": True} | {key: str(given[key]) for key in given}
    assert node_arguments(Settings(node_table("a"), options))["limits"] == limits
    async with open_node(backend, limits=limits):
        pass


@trio_only
async def test_a_limit_that_was_given_is_kept_even_if_it_equals_its_default(backend):
    limits = zt.Limits(message_bytes_max=16 * MIB, connection_bytes_max=32 * MIB)
    with pytest.raises(zt.ConfigurationError, match="raise connection_bytes_max"):
        async with open_node(backend, limits=limits):
            pass


@trio_only
async def test_raising_message_bytes_max_alone_admits_a_message_of_that_size(backend):
    async with pair(backend, limits=zt.Limits(message_bytes_max=16 * MIB)) as (server, peer):
        server.handle("size", lambda message: b"%d" % len(message.payload))
        assert int(await peer.request("size", bytes(16 * MIB), timeout=None)) == 16 * MIB


@trio_only
@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("assembly_grace_ms", 0),
        ("assembly_bytes_per_second_min", 0),
        ("output_bytes_high", 0),
        ("output_bytes_low", 1 << 30),
        ("overhead_burst", 0),
        ("overhead_per_second", 0),
        ("unknown_ids_max", 0),
        ("write_stall_ms", 0),
        ("redial_base_ms", 0),
        ("redial_cap_ms", 0),
    ],
)
async def test_a_limit_that_is_out_of_range_is_refused_by_name(backend, name, value):
    with pytest.raises(zt.ConfigurationError, match=name):
        async with open_node(backend, limits=zt.Limits(**{name: value})):
            pass


@trio_only
async def test_a_small_output_bytes_high_limit_makes_send_nowait_refuse_sooner(backend):
    async def accepted(limits):
        async with pair(backend) as (server, _), open_node(backend, limits=limits) as sender:
            server.handle("s", lambda _: None)
            peer = await sender.connect(server.address)
            for count in range(100):
                try:
                    peer.send_nowait("s", bytes(100))
                except zt.WouldBlock:
                    return count
            return 100

    small = zt.Limits(output_bytes_high=1_000, output_bytes_low=100)
    assert await accepted(small) < await accepted(zt.Limits())
