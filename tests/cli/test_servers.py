"""The broker and gateway commands: start-up, shutdown and invalid configurations."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.servers import PLAINTEXT, Refused, running_server
from tests.support.servers import refused as refused
from tests.support.waiting import until
from ztransport import certs

SUITE = "TLS_AES_128_GCM_SHA256"


@asynccontextmanager
async def program(
    role: str, *arguments: str, stderr: int | None = None
) -> AsyncIterator[tuple[trio.Process, str]]:
    """Run a server in a subprocess during the block, and yield the process and its address."""
    async with running_server(role, *arguments, stderr=stderr) as (process, startup):
        yield process, str(startup["address"])


@pytest.mark.slow
@pytest.mark.parametrize("how", ["SIGTERM", "SIGINT", "stdin"])
async def test_a_broker_prints_its_address_and_exits_cleanly_on_a_signal_or_closed_stdin(
    how: str,
) -> None:
    async with program("broker", *PLAINTEXT, "--end-with-stdin") as (process, address):
        async with roles.client(address) as peer:
            assert await peer.request("echo", b"x") == b"x"
        if how == "stdin":
            assert process.stdin is not None
            await process.stdin.aclose()
        else:
            process.send_signal(signal.Signals[how])
        assert await process.wait() == 0


@pytest.mark.slow
async def test_a_stopping_broker_delivers_the_messages_that_it_acknowledged_to_publishers() -> None:
    async with program("broker", *PLAINTEXT) as (process, address):
        async with (
            roles.client(address) as peer,
            peer.open_stream("subscribe", b"jobs") as stream,
        ):
            await roles.offset_of(stream)
            await roles.publish(peer, b"jobs", [b"1", b"2"])
            process.terminate()
            assert await roles.drained(stream) == [b"1", b"2"]
        assert await process.wait() == 0


@pytest.mark.slow
async def test_a_stopping_broker_reports_how_many_undelivered_messages_are_lost() -> None:
    async with program("broker", *PLAINTEXT, "--in-memory", stderr=subprocess.PIPE) as (
        process,
        address,
    ):
        async with roles.client(address) as peer:
            await roles.publish(peer, b"jobs", [b"1", b"2"])
        process.terminate()
        assert await process.wait() == 0
        assert process.stderr is not None
        assert b"2 undelivered messages are lost" in await process.stderr.receive_some()


def leaf_options(authority: certs.Authority, directory: Path) -> tuple[str, ...]:
    chain, key = authority.issue("127.0.0.1").write(directory, "node")
    return ("--certificate-chain", str(chain), "--private-key", str(key))


@pytest.mark.slow
async def test_requests_and_subscriptions_pass_gateway_and_broker_over_mutual_tls(
    authority: certs.Authority, tmp_path: Path
) -> None:
    options = ("--cluster", roles.CLUSTER, *leaf_options(authority, tmp_path))
    options += ("--client-auth", "required")
    tls = zt.TLSConfig(
        certificate_chain_path=tmp_path / "node.chain.pem",
        private_key_path=tmp_path / "node.key.pem",
    )
    settings: dict[str, Any] = {"cluster": roles.CLUSTER, "node_id": "client", "tls": tls}
    async with (
        program("broker", *options, "--partitions", "4") as (_, broker),
        program("gateway", *options, "--partitions", "4", "--broker", broker) as (_, gateway),
        zt.open_node(None, **settings) as node,
    ):
        peer = await node.connect(gateway)
        assert peer.tls is not None
        assert await peer.request("echo", b"x", metadata={"key": b"k"}) == b"x"
        metadata = {"key": b"k"}
        async with peer.open_stream("subscribe", b"jobs", metadata=metadata) as stream:
            await roles.offset_of(stream)
            await roles.publish(peer, b"jobs", [b"1"], key=b"k")
            assert await roles.take(stream, 1) == [b"1"]


@pytest.mark.slow
async def test_a_gateway_prints_the_tls_parameters_negotiated_with_its_brokers(
    authority: certs.Authority, tmp_path: Path
) -> None:
    options = ("--cluster", roles.CLUSTER, *leaf_options(authority, tmp_path))
    pinned = ("--cipher-suite", SUITE, "--group", "X25519")
    async with program("broker", *options) as (_, broker):
        behind = (*options, "--broker", broker)
        async with running_server("gateway", *behind, *pinned) as (_, startup):
            agreed = {"version": "TLSv1.3", "cipher_suite": SUITE, "group": "X25519"}
            assert startup["brokers"] == [{"address": broker, "negotiated": agreed}]
        async with running_server("gateway", *behind, "--group", "secp256r1") as (_, startup):
            assert startup["brokers"][0]["negotiated"]["group"] == "SECP256R1"


@pytest.mark.slow
async def test_a_gateway_reports_an_unreachable_broker_with_the_reason() -> None:
    async with program("broker", *PLAINTEXT) as (_, broker):
        brokers = ("--broker", "127.0.0.1:1", "--broker", broker)
        async with running_server("gateway", *PLAINTEXT, *brokers, stderr=subprocess.PIPE) as (
            process,
            startup,
        ):
            away, reached = startup["brokers"]
            assert away["address"] == "127.0.0.1:1"
            assert "refused" in away["away"]
            assert reached == {"address": broker, "negotiated": None}
            assert process.stderr is not None
            words = (await process.stderr.receive_some()).decode()
            assert " WARNING cannot reach broker 127.0.0.1:1: " in words
            assert len(words.splitlines()) == 1


@pytest.mark.slow
async def test_a_gateway_fails_a_killed_brokers_calls_and_reconnects_after_its_restart() -> None:
    async with (
        program("broker", *PLAINTEXT) as (process, address),
        roles.gateway(address) as gateway,
        roles.client(gateway.node.address) as peer,
    ):
        broker = gateway.brokers.peers[0]

        async def ask() -> None:
            with pytest.raises(zt.ConnectionLost) as caught:
                await peer.request("echo", b"")
            assert not caught.value.retry_safe

        async with peer.open_stream("subscribe", b"jobs") as stream:
            await roles.offset_of(stream)
            process.send_signal(signal.SIGSTOP)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(ask)
                await until(lambda: broker.statistics().requests_in_flight == 1)
                process.kill()
            with pytest.raises(zt.ConnectionLost):
                await stream.__anext__()
        with pytest.raises(zt.ConnectionLost, match="is unreachable") as caught:
            await peer.request("echo", b"")
        assert caught.value.retry_safe
        async with program("broker", *PLAINTEXT, "--listen", address):
            await until(lambda: broker.is_up)
            assert await peer.request("echo", b"back") == b"back"


@pytest.mark.parametrize("role", ["broker", "gateway"])
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["--cluster", "c"], "give --certificate-chain and --private-key, or --plaintext"),
        (["--cluster", "c", "--plaintext", "--private-key", "k"], "not both"),
        (["--cluster", "c", "--plaintext", "--accept", "permissive"], "not both"),
        (["--cluster", "c", "--plaintext", "--group", "X25519"], "not both"),
        (["--cluster", "c", "--plaintext", "--trust", "ca.pem"], "not both"),
        (["--cluster", "c", "--plaintext", "--client-auth", "required"], "not both"),
        (["--cluster", "c", "--plaintext", "--cipher-suite", SUITE], "not both"),
        (["--plaintext"], "required: --cluster"),
        (["--cluster", "c", "--plaintext", "--listen", "nowhere"], "nowhere"),
        (
            ["--cluster", "c", "--certificate-chain", "none.pem", "--private-key", "none.pem"],
            "none.pem",
        ),
    ],
)
def test_missing_or_contradictory_options_exit_with_2_and_the_reason(
    refused: Refused, role: str, arguments: list[str], expected: str
) -> None:
    assert expected in refused(role, *arguments)


@pytest.mark.parametrize(
    ("role", "option", "expected"),
    [
        ("broker", "--partitions=0", "1 to 4096 partitions"),
        ("broker", "--partitions=4097", "1 to 4096 partitions"),
        ("broker", "--queue-messages-max=0", "at least 1"),
        ("broker", "--queue-bytes-max=0", "at least 1"),
        ("broker", "--subscriber-hold=-1", "subscriber_hold"),
        ("broker", "--retention=nan", "retention"),
        ("gateway", "--partitions=0", "at least one partition"),
    ],
)
def test_a_number_out_of_range_exits_with_2_and_a_one_line_error(
    refused: Refused, role: str, option: str, expected: str
) -> None:
    words = refused(role, *PLAINTEXT, option)
    assert (expected in words, len(words.splitlines())) == (True, 1), words


def test_a_port_in_use_gives_a_one_line_error_with_the_address(refused: Refused) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        words = refused("broker", *PLAINTEXT, "--listen", address)
    assert (address in words, len(words.splitlines())) == (True, 1), words


@pytest.mark.slow
@pytest.mark.parametrize("role", ["broker", "gateway"])
def test_the_subcommand_and_python_m_print_the_same_help(role: str) -> None:
    main = (
        f"import sys; from ztransport import cli; sys.argv[1:] = ['{role}', '--help']; cli.main()"
    )
    command, module = [sys.executable, "-c", main], [sys.executable, "-m", f"ztransport.{role}"]
    shown = [
        subprocess.run(args, capture_output=True, text=True, timeout=60, check=True).stdout
        for args in (command, [*module, "--help"])
    ]
    assert shown[0] == shown[1]
    assert shown[0].startswith(f"Usage: ztransport {role}")
