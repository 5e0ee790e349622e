"""Calls to and from a real Zeebe node, over plaintext and TLS, with each compression.

The other side is tests/interop/ZeebePeer.java on Zeebe's own messaging classes; `make test-all`
builds it. Without a JDK these tests are skipped with the reason.
"""

from __future__ import annotations

import random
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport as zt
from tests.support.zeebe_peer import CLUSTER, Pair, start
from ztransport import certs

LOOPBACK = ["127.0.0.1", "localhost"]
TWENTY_MIB = 20 << 20
LARGE = zt.Limits(zeebe_message_bytes_max=32 << 20)


def secured(authority: certs.Authority, path: Path) -> tuple[list[str], zt.TLSConfig]:
    """Return certificate files for Zeebe, and a ztransport configuration with the same CA."""
    files = [str(file) for file in authority.issue(LOOPBACK).write(path, "zeebe")]
    chain, key = authority.issue(LOOPBACK).write(path, "own")
    return files, zt.TLSConfig(certificate_chain_path=chain, private_key_path=key)


MODES = [(security, way) for security in ("plaintext", "tls") for way in ("none", "gzip", "snappy")]


@pytest.fixture(scope="module", params=MODES, ids="-".join)
def pair(
    request: pytest.FixtureRequest,
    authority: certs.Authority,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Pair]:
    (security, compression), path = request.param, tmp_path_factory.mktemp("zeebe")
    files, tls = secured(authority, path) if security == "tls" else ([], None)
    zeebe = start(path, compression, files)
    yield Pair(zeebe, compression, tls)
    zeebe.end()


def incompressible(length: int) -> bytes:
    """Return incompressible bytes that depend only on the length."""
    return random.Random(length).randbytes(length)


async def test_requests_to_a_real_zeebe_get_their_replies(pair: Pair) -> None:
    async with pair.open() as node:
        peer = await node.connect(pair.zeebe.address, protocol="zeebe")
        assert peer.protocol == "zeebe"
        for length in (0, 1, 300, 70_000, 3 << 20):
            payload = incompressible(length)
            assert await peer.request("echo", payload, timeout=30.0) == payload
        assert await peer.request("null", b"x") == b""
        assert (await peer.request("from", b"")).decode() == node.address
        assert peer.advertised_address == pair.zeebe.address
        if pair.tls is not None:
            assert peer.tls is not None
            assert (peer.tls.version, peer.tls.alpn) == ("TLSv1.3", None)


async def test_requests_from_a_real_zeebe_get_their_replies(pair: Pair) -> None:
    async with pair.open() as node:
        senders = []

        def echo(message: zt.Message) -> bytes:
            senders.append(message.peer)
            return message.payload

        node.handle("echo", echo)
        for length in (0, 1, 300, 70_000, 3 << 20):
            result = await pair.zeebe.do("call", node.address, "echo", length, 30_000)
            assert result == f"ok {length} equal"
        assert senders[0].advertised_address == pair.zeebe.address
        assert (senders[0].protocol, senders[0].inbound) == ("zeebe", True)


async def test_zeebe_failures_raise_typed_errors(pair: Pair) -> None:
    async with pair.open() as node:
        peer = await node.connect(pair.zeebe.address, protocol="zeebe")
        with pytest.raises(zt.NoHandler, match="nobody") as missing:
            await peer.request("nobody", b"x")
        assert missing.value.retry_safe
        with pytest.raises(zt.HandlerFailure, match="this handler fails"):
            await peer.request("fail", b"x")
        with pytest.raises(zt.NotSupported):
            await peer.request("echo", b"x", metadata={"key": b"value"})
        with pytest.raises(zt.NotSupported):
            async with peer.open_stream("echo"):
                pass


async def test_handler_failures_reach_zeebe_as_its_typed_errors(pair: Pair) -> None:
    async with pair.open() as node:

        def fail(message: zt.Message) -> bytes:
            raise ValueError("our handler fails")

        node.handle("fail", fail)
        result = await pair.zeebe.do("call", node.address, "nobody", 1, 30_000)
        assert result.startswith("error NoRemoteHandler ")
        assert "nobody" in result
        result = await pair.zeebe.do("call", node.address, "fail", 1, 30_000)
        assert result.startswith("error RemoteHandlerFailure ")
        assert "our handler fails" in result


async def test_a_timed_out_request_to_zeebe_affects_no_other_call(pair: Pair) -> None:
    async with pair.open() as node:
        peer = await node.connect(pair.zeebe.address, protocol="zeebe")
        before = node.statistics().dialled
        async with trio.open_nursery() as nursery:
            outcome: list[BaseException] = []

            async def waits() -> None:
                try:
                    await peer.request("never", b"x", timeout=20.0)
                except zt.Error as error:
                    outcome.append(error)

            nursery.start_soon(waits)
            with pytest.raises(zt.DeadlineExceeded):
                await peer.request("never", b"x", timeout=0.05)
            assert await peer.request("echo", b"still there") == b"still there"
            assert not outcome
            assert node.statistics().dialled == before
            nursery.cancel_scope.cancel()


async def test_a_zeebe_request_that_times_out_leaves_the_node_usable(pair: Pair) -> None:
    async with pair.open() as node:

        async def never(message: zt.Message) -> None:
            await trio.sleep_forever()

        node.handle("never", never)
        node.handle("echo", lambda message: message.payload)
        result = await pair.zeebe.do("call", node.address, "never", 1, 50)
        assert result.startswith("error TimeoutException")
        assert await pair.zeebe.do("call", node.address, "echo", 1, 30_000) == "ok 1 equal"


async def test_one_way_messages_to_and_from_zeebe_keep_their_order(pair: Pair) -> None:
    async with pair.open() as node:
        subscription = node.subscribe("events")
        assert await pair.zeebe.do("send", node.address, "events", 100) == "ok 100 sent"
        got: list[bytes] = []
        async for messages in subscription.batches():
            got += [message.payload for message in messages]
            if len(got) == 100:
                break
        assert got == [b"%d" % index for index in range(100)]
        peer = await node.connect(pair.zeebe.address, protocol="zeebe")
        await peer.send_many("consume", got)
        assert [await pair.zeebe.do("consumed") for _ in got] == [f"ok {n.decode()}" for n in got]


@pytest.mark.sample("tls-snappy")
async def test_twenty_mib_messages_work_both_ways_with_a_raised_limit(pair: Pair) -> None:
    async with pair.open(limits=LARGE) as node:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(pair.zeebe.address, protocol="zeebe")
        payload = incompressible(TWENTY_MIB)
        assert await peer.request("echo", payload, timeout=50.0) == payload
        result = await pair.zeebe.do("call", node.address, "echo", TWENTY_MIB, 50_000)
        assert result == f"ok {TWENTY_MIB} equal"


@pytest.mark.sample("plaintext-gzip")
async def test_twenty_mib_messages_are_refused_both_ways_with_the_default_limit(pair: Pair) -> None:
    async with pair.open() as node:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(pair.zeebe.address, protocol="zeebe")
        with pytest.raises(zt.LimitExceeded):
            await peer.request("echo", bytes(TWENTY_MIB))
        with pytest.raises(zt.LimitExceeded, match="zeebe_message_bytes_max"):
            await peer.request("large", b"%d" % TWENTY_MIB, timeout=50.0)
        assert await peer.request("echo", b"goes on") == b"goes on"
        result = await pair.zeebe.do("call", node.address, "echo", TWENTY_MIB, 50_000)
        assert result.startswith("error RemoteHandlerFailure ")
        assert "zeebe_message_bytes_max" in result
        assert await pair.zeebe.do("call", node.address, "echo", 1, 30_000) == "ok 1 equal"


@pytest.mark.sample("tls-snappy", "plaintext-none")
async def test_ten_thousand_concurrent_calls_each_way_get_the_right_replies(pair: Pair) -> None:
    calls, in_flight, right = 10_000, 64, 0
    async with pair.open() as node:
        node.handle("echo", lambda message: message.payload)
        peer = await node.connect(pair.zeebe.address, protocol="zeebe")
        numbers = iter(range(calls))

        async def caller() -> None:
            nonlocal right
            for number in numbers:
                payload = b"call %d" % number
                result = await peer.request("echo", payload, timeout=50.0)
                right += result == payload

        async with trio.open_nursery() as nursery:
            for _ in range(in_flight):
                nursery.start_soon(caller)
        assert right == calls
        summary = await pair.zeebe.do("many", node.address, calls, in_flight)
        assert summary == f"ok {calls} right"


async def test_a_tls_mismatch_with_zeebe_fails_immediately(
    pair: Pair, authority: certs.Authority
) -> None:
    other = Pair(pair.zeebe, pair.compression, None)
    if pair.tls is None:
        leaf = authority.issue(LOOPBACK)
        other.tls = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    async with other.open() as node:
        node.handle("echo", lambda message: message.payload)
        # A plaintext Zeebe closes the connection on a ClientHello without sending a TLS alert, so
        # the error may be ConnectionLost.
        with pytest.raises((zt.TLSError, zt.ConnectionLost)):
            await node.connect(pair.zeebe.address, protocol="zeebe")
        result = await pair.zeebe.do("call", node.address, "echo", 1, 30_000)
        # Which of the two errors Zeebe reports depends on a race between its threads.
        assert result.startswith(("error ConnectionClosed", "error DecoderException"))


async def test_a_cluster_name_mismatch_is_refused_by_both_sides(pair: Pair) -> None:
    node = zt.open_node(
        "127.0.0.1:0", cluster="other", node_id="ours", tls=pair.tls, protocols=("zt/1", "zeebe")
    )
    async with node as outsider:
        with pytest.raises(zt.HandshakeTimeout, match="another cluster"):
            await outsider.connect(pair.zeebe.address, protocol="zeebe")
        result = await pair.zeebe.do("call", outsider.address, "echo", 1, 30_000)
        assert result.startswith("error ConnectionClosed")


async def test_a_permissive_port_accepts_zeebe_nodes_with_and_without_tls(
    tmp_path: Path, authority: certs.Authority
) -> None:
    """As during a TLS rollout, one Zeebe node has TLS and one does not. ZT/1 nodes call too."""
    files, tls = secured(authority, tmp_path)
    settings: dict[str, Any] = {"cluster": CLUSTER, "drain_timeout": 0.0}
    with ExitStack() as stack:
        zeebes = []
        for name, own in (("old", []), ("new", files)):
            (tmp_path / name).mkdir()
            zeebes.append(start(tmp_path / name, "none", own))
            stack.callback(zeebes[-1].end)
        callers: list[tuple[str | None, bool]] = []

        def echo(message: zt.Message) -> bytes:
            callers.append((message.peer.protocol, message.peer.tls is not None))
            return message.payload

        ours: dict[str, Any] = {"accept": "permissive", "protocols": ("zt/1", "zeebe")}
        async with zt.open_node("127.0.0.1:0", node_id="ours", tls=tls, **ours, **settings) as node:
            node.handle("echo", echo)
            for zeebe in zeebes:
                result = await zeebe.do("call", node.address, "echo", 300, 30_000)
                assert result == "ok 300 equal"
            # Statistics list the plaintext Zeebe node by its address, because Zeebe's protocol
            # carries no node ids.
            ((left, count),) = node.statistics().plaintext_connections.items()
            assert (left.startswith("127.0.0.1:"), count) == (True, 1)
            for own_tls in (None, tls):
                async with zt.open_node(None, node_id="a", tls=own_tls, **settings) as other:
                    peer = await other.connect(node.address)
                    assert await peer.request("echo", b"x") == b"x"
            assert callers == [(p, t) for p in ("zeebe", "zt/1") for t in (False, True)]


@pytest.mark.parametrize("security", ["plaintext", "tls"])
async def test_killing_zeebe_fails_the_requests_in_flight(
    tmp_path: Path, authority: certs.Authority, security: str
) -> None:
    files, tls = secured(authority, tmp_path) if security == "tls" else ([], None)
    zeebe = start(tmp_path, "none", files)
    async with Pair(zeebe, "none", tls).open() as node:
        peer = await node.connect(zeebe.address, pooled=False, protocol="zeebe")
        assert await peer.request("echo", b"x") == b"x"
        async with trio.open_nursery() as nursery:

            async def waits() -> None:
                with pytest.raises(zt.ConnectionLost) as lost:
                    await peer.request("never", b"x", timeout=30.0)
                assert lost.value.retry == "unknown"

            nursery.start_soon(waits)
            while peer.statistics().requests_in_flight == 0:
                await trio.lowlevel.checkpoint()
            assert await peer.request("echo", b"behind it") == b"behind it"
            zeebe.end()


VICTIM = """
import sys, trio, ztransport as zt
async def main():
    async with zt.open_node("127.0.0.1:0", cluster="zeebe-cluster", node_id="victim", tls=None,
                            protocols=("zt/1", "zeebe")) as node:
        async def never(message):
            print("asked", flush=True)
            await trio.sleep_forever()
        node.handle("never", never)
        print(node.address, flush=True)
        await trio.sleep_forever()
trio.run(main)
"""


def start_victim() -> subprocess.Popen[str]:
    return subprocess.Popen([sys.executable, "-c", VICTIM], stdout=subprocess.PIPE, text=True)


async def test_zeebe_gets_connection_closed_when_the_node_is_killed(tmp_path: Path) -> None:
    zeebe = start(tmp_path, "none", [])
    victim = start_victim()
    assert victim.stdout is not None
    try:
        address = (await trio.to_thread.run_sync(victim.stdout.readline)).strip()
        results: list[str] = []

        async def call() -> None:
            results.append(await zeebe.do("call", address, "never", 1, 50_000))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            assert await trio.to_thread.run_sync(victim.stdout.readline) == "asked\n"
            victim.kill()
        assert results[0].startswith("error ConnectionClosed")
    finally:
        victim.kill()
        with victim:
            zeebe.end()
