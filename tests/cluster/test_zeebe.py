"""Zeebe's membership protocol on every backend, with only ztransport members."""

from __future__ import annotations

import dataclasses
import json
import socket
import subprocess
import sys
from typing import Any

import pytest

import ztransport as zt
from tests.interop.zeebe_members import CLUSTER as REAL_CLUSTER
from tests.interop.zeebe_members import VICTIM
from tests.support.backends import CLUSTER, Backend, every_backend, open_node
from tests.support.zeebe_cluster import BOTH, QUICK, member, until
from ztransport._cluster.broker_info import BrokerInfo
from ztransport.certs import Authority

PREAMBLE = sum(ord(unit) * 31**place for place, unit in enumerate(reversed(CLUSTER))) % 2**32
BROKER = (
    b"EADJAAAABAABAAAAAgAAAAMAAAADAAAAAAABCgAAAGNvbW1hbmRBcGkPAAAAMTI3LjAuMC4xOjI2NTAxBQAC"
    b"AQAAAAACAAAAAQwAAQEAAAAHAAAAAAAAAAUAAAA4LjUuOAUAAgEAAAABAgAAAAI="
)


@every_backend
@pytest.mark.parametrize("secured", [False, True], ids=["plaintext", "tls"])
def test_zeebe_members_join_update_properties_and_leave(
    backend: Backend, secured: bool, authority: Authority
) -> None:
    tls = None
    if secured:
        leaf = authority.issue(["127.0.0.1", "localhost"])
        tls = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)

    async def main() -> None:
        properties = {"brokerInfo": BROKER, "text": "é"}
        async with member(backend, "a", properties=properties, tls=tls) as a:
            await a.converged()
            seed = a.own.address
            async with member(backend, "b", seed, tls=tls) as b:
                await b.converged()
                async with member(backend, "c", seed, tls=tls) as c:
                    await c.converged()
                    assert [m.name for m in c.members] == ["a", "b", "c"]
                    await until(b, "joined", "c")
                    seen = c.members[0]
                    assert dict(seen.properties) == {"brokerInfo": BROKER, "text": "é".encode()}
                    assert seen.broker_info.terms == {1: 7}
                    assert seen.broker_info == BrokerInfo.decode(BROKER)
                    assert b.own.broker_info is None
                    events = b.events()
                    await c.update_properties({"changed": b"yes"})
                    async for event in events:
                        if event.kind == "updated":
                            assert dict(event.member.properties) == {"changed": b"yes"}
                            break
                left = await until_gone(events)
                assert (left.kind, left.member.name, left.member.state) == ("left", "c", "left")
                await until_members(a, ["a", "b"])
                while not b.statistics().probes:
                    await backend.checkpoint()
            await until_members(a, ["a"])

    backend.run(main)


async def until_gone(events: Any) -> Any:
    async for event in events:
        if event.kind in ("left", "failed"):
            return event
    raise AssertionError("the events ended")


async def until_members(cluster: Any, names: list[str]) -> None:
    events = cluster.events()
    while [m.name for m in cluster.members] != names:
        await anext(events)


@pytest.mark.slow
@every_backend
async def test_a_member_that_is_killed_is_suspected_and_removed(backend: Backend) -> None:
    async with member(backend, "a", cluster=REAL_CLUSTER) as a:
        settings = json.dumps(dataclasses.asdict(QUICK))
        command = [sys.executable, "-c", VICTIM, a.own.address, settings]
        with subprocess.Popen(command) as victim:  # noqa: ASYNC220
            try:
                events = a.events()
                assert (await anext(events)).kind == "joined"
                victim.kill()
                kinds = [(await anext(events)).kind]
                while kinds[-1] != "failed":
                    kinds.append((await anext(events)).kind)
            finally:
                victim.kill()
        assert kinds == ["suspected", "failed"]
        assert [m.name for m in a.members] == ["a"]


@every_backend
async def test_malformed_zeebe_membership_messages_are_refused_and_counted(
    backend: Backend,
) -> None:
    async with member(backend, "a") as a, open_node(backend, None, node_id="x") as outsider:
        peer = await outsider.connect(a.own.address, protocol="zeebe")
        for subject in ("probe", "probe-request", "sync"):
            with pytest.raises(backend.zt.HandlerFailure, match="malformed"):
                await peer.request(f"atomix-membership-{subject}", b"\x26\xff\xff\xff\xff\x07")
        claim = PREAMBLE.to_bytes(4, "big") + b"\x7f\xff\xff\xff"
        host, _, port = a.own.address.rpartition(":")
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            for _ in range(200):
                sender.sendto(claim, (host, int(port)))
        while a.statistics().dropped.get("malformed", 0) < 200:
            await backend.checkpoint()
        assert [m.name for m in a.members] == ["a"]


@every_backend
async def test_a_zeebe_member_that_has_left_refuses_local_calls_and_other_members_requests(
    backend: Backend,
) -> None:
    async with (
        member(backend, "a") as a,
        member(backend, "b", a.own.address) as b,
        open_node(backend, None, node_id="x") as outsider,
    ):
        await b.converged()
        events = b.events()
        await b.leave()
        assert [event.member.name async for event in events] == ["a"]
        assert b.own.state == "left"
        with pytest.raises(backend.zt.Closed):
            b.update_properties({})
        with pytest.raises(backend.zt.Closed):
            await b.converged()
        peer = await outsider.connect(b.own.address, protocol="zeebe")
        with pytest.raises(backend.zt.HandlerFailure, match="has left"):
            await peer.request("atomix-membership-sync", b"")
        with pytest.raises(backend.zt.NotSupported):
            a.rotate_key(bytes(32))


@every_backend
async def test_invalid_zeebe_membership_arguments_are_rejected(backend: Backend) -> None:
    async def refused(match: str, address: str | None = "127.0.0.1:0", **chosen: Any) -> None:
        protocols = chosen.pop("protocols", BOTH)
        async with open_node(backend, address, node_id="a", protocols=protocols) as node:
            with pytest.raises(backend.zt.ConfigurationError, match=match):
                async with backend.zt.open_cluster(node, protocol="zeebe", **chosen):
                    pass

    await refused("must listen", None)
    await refused("accept its protocol", protocols=("zt/1",))
    await refused("not sealed", key=bytes(32))
    await refused("not sealed", sealing="cluster-key")
    await refused("only over UDP", transport="tcp")
    await refused("host:port", seeds=["nowhere"])
    await refused("host:port", seeds=["host:65536"])
    await refused("seeds is 65", seeds=["127.0.0.1:1"] * 65)
    await refused("texts in UTF-8", properties={"a": b"\xff"})
    await refused("too many properties", properties={str(n): "" for n in range(65)})
    await refused("too large", properties={"a": "x" * 32_768})


@every_backend
async def test_a_udp_port_in_use_is_reported_with_the_remedy(backend: Backend) -> None:
    async with open_node(backend, node_id="a", protocols=BOTH) as node:
        port = int(node.address.rpartition(":")[2])
        match = f"the UDP port of the node's number, {port}: .*another port"
        with socket.socket(type=socket.SOCK_DGRAM) as taken:
            taken.bind(("127.0.0.1", port))
            with pytest.raises(backend.zt.ConfigurationError, match=match):
                async with backend.zt.open_cluster(node, protocol="zeebe"):
                    pass


@pytest.mark.parametrize("value", [b"", b"AAAA", b"not base 64", BROKER[:40]])
def test_a_malformed_broker_info_property_raises_protocol_error(value: bytes) -> None:
    with pytest.raises(zt.ProtocolError, match="brokerInfo"):
        zt.broker_info({"brokerInfo": value})
    assert zt.broker_info({}) is None
