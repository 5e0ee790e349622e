"""The load generator against real nodes on loopback. The tests check counts, never speed."""

from __future__ import annotations

import base64
import json
import subprocess
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
import trio

import ztransport as zt
from ztransport.broker import OFFSET
from ztransport.certs import Authority
from ztransport.testing import loopback_broker
from ztransport_bench.host.generator import program
from ztransport_bench.record.histograms import Histogram

CLUSTER = "bench"
LOOPBACK = "127.0.0.1:0"
# This duration exceeds any test's timeout, so only an error can end such a measurement.
ENDLESS_S = 3_000.0


class Generator:
    """A running load generator, controlled through its standard input and output."""

    def __init__(self, process: trio.Process) -> None:
        self.process = process
        self._lines = self._read()

    async def _read(self) -> AsyncIterator[bytes]:
        assert self.process.stdout is not None
        rest = b""
        async for data in self.process.stdout:
            *lines, rest = (rest + data).split(b"\n")
            for line in lines:
                yield line

    async def ask(self, line: bytes) -> list[dict[str, Any]]:
        """Send one command line, and return the generator's events up to its result or refusal."""
        assert self.process.stdin is not None
        await self.process.stdin.send_all(line + b"\n")
        events: list[dict[str, Any]] = []
        async for event_line in self._lines:
            events.append(json.loads(event_line))
            if events[-1]["event"] in ("result", "refused"):
                break
        return events

    async def measure(self, address: str, **options: Any) -> dict[str, Any]:
        """Run one measurement window, and return the generator's result or refusal event."""
        return (await self.ask(window(address, **options)))[-1]


def window(address: str, **options: Any) -> bytes:
    """Build the generator's JSON command for a short plaintext closed-loop measurement.

    ``options`` override its fields.
    """
    task: dict[str, Any] = {
        "address": address,
        "secured": "plain",
        "cluster": CLUSTER,
        "pattern": "request",
        "subject": "echo",
        "payload_bytes": 128,
        "window": 4,
        "load": {"mode": "closed"},
        "seconds": 0.02,
    }
    return json.dumps(task | options).encode()


def rate(per_second: float, arrivals: str = "constant", seed: int = 7) -> dict[str, Any]:
    return {"mode": "open", "rate": per_second, "arrivals": arrivals, "seed": seed}


def histograms(result: dict[str, Any]) -> dict[str, Histogram]:
    assert result["event"] == "result", result
    coded = result["histograms"].items()
    return {name: Histogram.decode(base64.b64decode(text)) for name, text in coded}


@asynccontextmanager
async def generator() -> AsyncIterator[Generator]:
    """Run a load generator, and check that it exits with 0 at the end of its input."""
    command = [program(), "generate"]
    pipe = subprocess.PIPE
    process = await trio.lowlevel.open_process(command, stdin=pipe, stdout=pipe)
    try:
        yield Generator(process)
        assert process.stdin is not None
        await process.stdin.aclose()
        assert await process.wait() == 0
    finally:
        process.kill()
        with trio.CancelScope(shield=True):
            await process.wait()


@asynccontextmanager
async def echo(
    handler: Callable[[zt.Message], Any] = lambda message: message.payload, **settings: Any
) -> AsyncIterator[zt.Node]:
    chosen: dict[str, Any] = {"tls": None, **settings}
    async with zt.open_node(LOOPBACK, cluster=CLUSTER, node_id="echo", **chosen) as node:
        node.handle("echo", handler)
        yield node


async def test_a_closed_loop_measurement_gets_a_reply_to_every_request_that_it_sends() -> None:
    async with echo() as node, generator() as running:
        events = await running.ask(window(node.address, connections=3))
        assert [line["event"] for line in events] == ["begin", "end", "result"]
        result = events[-1]
        found = histograms(result)
        assert result["sent"] == result["completed"] == found["service"].count > 0
        assert (result["errors"], result["in_flight_capped"]) == ({}, 0)
        assert result["seconds"] >= 0.02
        assert 0 < result["in_flight_mean"] <= 12.001
        assert found["response"] == found["service"]
        assert found["send_delay"].count == 0
        assert result["negotiated"] is None


async def test_an_open_loop_measurement_sends_every_scheduled_request() -> None:
    async with echo() as node, generator() as running:
        result = await running.measure(node.address, load=rate(2_000), seconds=0.05)
        found = histograms(result)
        assert result["sent"] == result["completed"] == 100
        assert {name: counted.count for name, counted in found.items()} == {
            "response": 100,
            "service": 100,
            "send_delay": 100,
        }
        assert found["response"].value_at(1) >= found["service"].value_at(1)


@pytest.mark.parametrize("is_paused", [True, False], ids=["a pause", "a slow call"])
async def test_a_probe_waits_for_a_pause_and_passes_a_slow_call(is_paused):
    """The window's only request lasts until the probe has arrived, and `stall_s` longer."""
    stall_s = 0.5
    calls = []
    probed = trio.Event()
    over = trio.Event()

    async def handle(message):
        calls.append(message)
        if len(calls) == 1:
            await probed.wait()
            await trio.sleep(stall_s)
            over.set()
        else:
            probed.set()
            if is_paused:
                await over.wait()
        return message.payload

    async with echo(handle) as node, generator() as running:
        result = await running.measure(node.address, load=rate(50), probe_after_s=0.01)
    assert (result["sent"], result["completed"], result["errors"]) == (4, 4, {})
    assert (result["silent_s"] >= stall_s) == is_paused


async def test_a_window_whose_replies_are_on_time_sends_no_probe():
    async with echo() as node, generator() as running:
        result = await running.measure(node.address, load=rate(50), probe_after_s=ENDLESS_S)
    assert (result["sent"], result["silent_s"]) == (1, 0)


async def test_the_same_seed_gives_the_same_schedule_of_poisson_arrivals() -> None:
    async with echo() as node, generator() as running:
        sent = [
            (await running.measure(node.address, load=rate(3_000, "poisson", seed)))["sent"]
            for seed in (1, 1, 2, 3, 4)
        ]
        assert sent[0] == sent[1]
        assert len(set(sent)) > 1


async def test_the_in_flight_limit_is_enforced_and_delayed_sends_are_counted() -> None:
    running_now = most = 0

    async def slow(message: zt.Message) -> bytes:
        nonlocal running_now, most
        running_now += 1
        most = max(most, running_now)
        await trio.lowlevel.checkpoint()
        running_now -= 1
        return message.payload

    async with echo(slow) as node, generator() as running:
        # All 100 sends are due at once, and only three may be in flight.
        result = await running.measure(node.address, load=rate(1e8), seconds=1e-6, in_flight_max=3)
        assert result["sent"] == result["completed"] == 100
        assert result["in_flight_capped"] >= 97
        assert most <= 3


async def test_sends_delayed_by_the_receivers_flow_control_are_counted_in_in_flight_capped() -> (
    None
):
    async with echo(limits=zt.Limits(request_window_count=64)) as node, generator() as running:
        result = await running.measure(node.address, load=rate(1e8), seconds=1e-6)
        assert (result["sent"], result["completed"]) == (100, 100)
        assert result["in_flight_capped"] >= 36


async def test_messages_sent_during_the_warm_up_are_not_counted() -> None:
    calls = 0

    def count(message: zt.Message) -> bytes:
        nonlocal calls
        calls += 1
        return message.payload

    async with echo(count) as node, generator() as running:
        result = await running.measure(node.address, load=rate(1_000), seconds=0.02, warm_up_s=0.2)
        assert (result["sent"], result["completed"]) == (20, 20)
        assert 20 < calls <= 220  # The warm-up's 200 sends are skipped if still late at its end.


async def test_a_connection_lost_in_the_warm_up_counts_as_an_error_of_the_window() -> None:
    first: list[zt.Peer] = []

    async def drop_one(message: zt.Message) -> bytes:
        first.append(message.peer)
        if message.peer is first[0]:
            await message.peer.aclose()
        return message.payload

    async with echo(drop_one) as node, generator() as running:
        options = {"connections": 2, "window": 1, "calls_max": 10, "seconds": ENDLESS_S}
        result = await running.measure(node.address, warm_up_s=ENDLESS_S, **options)
        assert result["completed"] == 10
        assert "ConnectionLost" in result["errors"]


@pytest.mark.parametrize(
    ("error", "name"),
    [(zt.Overloaded("no room"), "Overloaded"), (ValueError("a bug"), "HandlerFailure")],
)
async def test_failed_requests_are_counted_by_error_name(error: Exception, name: str) -> None:
    def refuse(_: zt.Message) -> bytes:
        raise error

    async with echo(refuse) as node, generator() as running:
        result = await running.measure(node.address, load=rate(1_000))
        assert result["errors"] == {name: 20}
        assert (result["sent"], result["completed"]) == (20, 0)
        assert histograms(result)["service"].count == 0
        nobody = await running.measure(node.address, load=rate(1_000), subject="nobody")
        assert nobody["errors"] == {"NoHandler": 20}


async def test_a_handlers_rejection_is_counted_as_a_reply_with_a_latency_sample() -> None:
    def reject(_: zt.Message) -> bytes:
        raise zt.Rejected(409, "out of stock")

    async with echo(reject) as node, generator() as running:
        result = await running.measure(node.address, load=rate(1_000), any_reply=True)
        assert (result["completed"], result["rejected"], result["errors"]) == (20, 20, {})
        assert (histograms(result)["response"].count, result["bytes"]) == (20, 20 * 128)


async def test_connections_are_reused_across_measurement_windows_until_a_window_has_an_error() -> (
    None
):
    replies = [b"wrong"]
    async with (
        echo(lambda one: replies.pop() if one.metadata and replies else one.payload) as node,
        generator() as running,
    ):
        for options in ({}, {"window": 16}, {"load": rate(1_000)}):
            result = await running.measure(node.address, keep="a", connections=2, **options)
            assert result["errors"] == {}
        assert node.statistics().accepted == 2
        for errors in ({"WrongReply": 1}, {}):
            result = await running.measure(node.address, keep="b", metadata=[["k", "v"]])
            assert result["errors"] == errors
        assert node.statistics().accepted == 4


async def test_kept_connections_carry_another_workload_within_the_credit_for_its_size() -> None:
    sizes = set()
    async with (
        echo(limits=zt.Limits(connection_bytes_max=32 << 20)) as node,
        generator() as running,
    ):
        node.handle("large", lambda message: sizes.add(len(message.payload)))
        await running.measure(node.address, keep="a")
        large = {"subject": "large", "payload_bytes": 1 << 20, "any_reply": True, "window": 512}
        result = await running.measure(
            node.address, keep="a", calls_max=128, seconds=ENDLESS_S, **large
        )
        assert (result["errors"], sizes, node.statistics().accepted) == ({}, {1 << 20}, 1)
        assert result["in_flight_mean"] <= 32


async def test_a_reply_of_the_wrong_length_is_counted_as_an_error() -> None:
    async with echo(lambda _: b"short") as node, generator() as running:
        result = await running.measure(node.address, load=rate(1_000))
        assert result["errors"] == {"WrongReply": 20}


@pytest.mark.parametrize("load", [{"mode": "closed"}, rate(1_000)], ids=["closed", "open"])
async def test_a_lost_connection_ends_the_measurement_window_but_not_the_generator_process(
    load: dict[str, Any],
) -> None:
    calls = 0

    async def disconnect(message: zt.Message) -> bytes:
        nonlocal calls
        calls += 1
        if calls >= 10:
            await message.peer.aclose()
        return message.payload

    async with generator() as running:
        async with echo(disconnect) as node:
            result = await running.measure(
                node.address, load=load, connections=2, seconds=ENDLESS_S
            )
            assert result["completed"] < result["sent"]
            assert result["errors"]["ConnectionLost"] >= 1
        async with echo() as node:
            assert (await running.measure(node.address))["errors"] == {}


async def test_a_server_that_shuts_down_gracefully_ends_the_window_with_an_error() -> None:
    called = trio.Event()

    def call(message: zt.Message) -> bytes:
        called.set()
        return message.payload

    async def serve(task_status: trio.TaskStatus[str | None]) -> None:
        async with echo(call) as node:
            task_status.started(node.address)
            await called.wait()

    async with generator() as running, trio.open_nursery() as nursery:
        address = await nursery.start(serve)
        result = await running.measure(address, seconds=ENDLESS_S)
        assert result["errors"] == {"ShuttingDown": 1}


async def test_an_invalid_command_is_refused_in_one_line_and_the_generator_continues() -> None:
    async with echo() as node, generator() as running:
        refused: list[tuple[dict[str, Any], str]] = [
            ({"seconds": -1}, "seconds is -1"),
            ({"payload_bytes": (4 << 20) + 1}, "payload_bytes"),
            ({"connections": 0}, "connections is 0"),
            ({"unknown": 1}, "unknown field"),
            ({"pattern": "dance"}, "dance"),
            ({"cluster": "another"}, "WrongCluster"),
            ({"secured": "tls"}, "does not speak TLS"),
            ({"protocol": "grpc", "pattern": "connect"}, "only the pattern request"),
            ({"load": rate(1e9), "seconds": 1}, "sends in a window"),
            ({"pattern": "publish", "payload_bytes": 15, "subscribers": 1}, "payload_bytes is 15"),
            ({"pattern": "publish"}, "subscriber"),
            ({"pattern": "publish", "subscribers": 1}, "NoHandler"),
            ({"address": "127.0.0.1:1"}, "ConnectFailed"),
            ({"address": "no address"}, "is not an address"),
        ]
        for options, reason in refused:
            events = await running.ask(window(**{"address": node.address, **options}))
            assert [line["event"] for line in events] == ["refused"], options
            assert reason in events[0]["error"], options
            assert "\n" not in events[0]["error"]
        assert (await running.ask(b"{"))[-1]["event"] == "refused"
        assert (await running.measure(node.address))["errors"] == {}


async def test_the_connect_pattern_opens_one_connection_per_request() -> None:
    async with echo() as node, generator() as running:
        result = await running.measure(node.address, pattern="connect", load=rate(1_000))
        assert result["sent"] == result["completed"] == 20
        assert node.statistics().accepted == 20


async def test_the_result_reports_the_negotiated_tls_parameters(
    authority: Authority, tmp_path: Path
) -> None:
    chain, key = authority.issue(["localhost"]).write(tmp_path, "echo")
    trust = tmp_path / "trust.pem"
    trust.write_bytes(authority.certificate_pem)
    tls = zt.TLSConfig(
        certificate_chain_path=str(chain),
        private_key_path=str(key),
        trust=(str(trust),),
        client_auth="required",
    )
    files = {"chain": str(chain), "key": str(key), "trust": str(trust)}
    async with echo(tls=tls) as node, generator() as running:
        options = {"secured": "mtls", "server_name": "localhost", **files}
        agreed = {
            "version": "TLSv1.3",
            "cipher_suite": "TLS_AES_128_GCM_SHA256",
            "group": "X25519",
        }
        for pattern in ("request", "connect"):
            result = await running.measure(node.address, pattern=pattern, **options)
            assert (result["negotiated"], result["errors"]) == (agreed, {})
        other = {**options, "cipher_suites": ["TLS_AES_256_GCM_SHA384"], "groups": ["SECP256R1"]}
        result = await running.measure(node.address, **other)
        assert result["negotiated"]["cipher_suite"] == "TLS_AES_256_GCM_SHA384"
        refused = await running.measure(node.address, secured="tls", trust=str(trust))
        assert "TLSError" in refused["error"]


@pytest.mark.parametrize(("publishers", "subscribers"), [(1, 1), (1, 3), (3, 1)])
@pytest.mark.parametrize("load", [{"mode": "closed"}, rate(3_000)], ids=["closed", "open"])
async def test_every_subscriber_gets_every_message(
    publishers: int, subscribers: int, load: dict[str, Any]
) -> None:
    async with (
        loopback_broker(cluster=CLUSTER) as broker,
        generator() as running,
    ):
        for _ in range(2):  # The second measurement reuses the topic of the first.
            result = await running.measure(
                broker.node.address,
                pattern="publish",
                subject="orders",
                publishers=publishers,
                subscribers=subscribers,
                load=load,
            )
            assert result["errors"] == {}
            assert result["completed"] == result["sent"] * subscribers > 0
            found = histograms(result)
            assert found["service"].count == result["completed"]
            assert found["response"].value_at(1) >= found["service"].value_at(1)


async def test_messages_refused_by_a_full_broker_queue_are_counted_and_publishing_continues() -> (
    None
):
    """The fake broker accepts five messages per stream, and then reports a full queue."""
    streams = 0
    send, receive = trio.open_memory_channel[list[bytes]](1_000)

    async def publish(stream: zt.Stream) -> None:
        nonlocal streams
        streams += 1
        taken = 0
        async for batch in stream.batches(hold=True):
            fitting = batch[: 5 - taken]
            await send.send(fitting)
            taken += len(fitting)
            stream.acknowledge(taken)
            if len(fitting) < len(batch):
                raise zt.Overloaded("full")

    async def subscribe(stream: zt.Stream) -> None:
        await stream.send(OFFSET.pack(0))
        async for batch in receive:
            await stream.send_many(batch)

    async with echo() as node, generator() as running:
        node.handle_stream("publish", publish)
        node.handle_stream("subscribe", subscribe)
        result = await running.measure(
            node.address,
            pattern="publish",
            subject="orders",
            subscribers=1,
            load=rate(1e8),
            seconds=1e-6,
            in_flight_max=40,
        )
        assert set(result["errors"]) == {"Overloaded"}
        assert result["completed"] + result["errors"]["Overloaded"] == result["sent"] == 100
        assert streams > 1
        await send.aclose()


async def test_losing_the_broker_ends_a_publish_measurement_with_connection_lost_errors() -> None:
    peers: list[zt.Peer] = []

    async def publish(stream: zt.Stream) -> None:
        async for _ in stream.batches():
            for peer in [*peers, stream.peer]:
                await peer.aclose()

    async def subscribe(stream: zt.Stream) -> None:
        peers.append(stream.peer)
        await stream.send(OFFSET.pack(0))
        await trio.sleep_forever()

    async with echo() as node, generator() as running:
        node.handle_stream("publish", publish)
        node.handle_stream("subscribe", subscribe)
        result = await running.measure(
            node.address, pattern="publish", subject="a", subscribers=2, seconds=ENDLESS_S
        )
        assert result["completed"] == 0
        assert result["errors"]["ConnectionLost"] >= 3
        assert (await running.measure(node.address))["errors"] == {}


async def test_a_request_line_over_64_kib_ends_the_generator() -> None:
    command = [program(), "generate"]
    done = await trio.run_process(command, stdin=b"x" * (1 << 17), check=False, capture_stderr=True)
    assert done.returncode != 0
    assert b"longer than 64 KiB" in done.stderr
