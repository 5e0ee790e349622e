"""Errors name their cause, and keep their fields when copied."""

from __future__ import annotations

import copy
import inspect
import math
import pickle
import socket
from pathlib import Path
from typing import Any

import pytest

import ztransport
import ztransport as zt
from tests.support.backends import Backend, every_backend, open_node, pair
from tests.support.waiting import until
from ztransport import broker, sync
from ztransport.metrics import Collector


@every_backend
@pytest.mark.parametrize("subject", ["", "a" * 256])
async def test_an_empty_or_overlong_subject_error_states_the_allowed_length(
    backend: Backend, subject: str
) -> None:
    async with pair(backend) as (_, peer):
        expected_text = f"a subject must have 1 to 255 bytes, not {len(subject)}"
        for call in (peer.request, peer.send, peer.send_many, peer.request_many):
            with pytest.raises(backend.zt.ConfigurationError, match=expected_text):
                await call(subject, [b""] if call.__name__.endswith("many") else b"")
        with pytest.raises(backend.zt.ConfigurationError, match=expected_text):
            peer.send_nowait(subject, b"")
        with pytest.raises(backend.zt.ConfigurationError, match=expected_text):
            async with peer.open_stream(subject):
                pass


@every_backend
async def test_the_error_for_an_oversized_message_names_message_bytes_max(backend: Backend) -> None:
    large = bytes(backend.zt.Limits().message_bytes_max + 1)
    async with pair(backend) as (server, peer):
        server.handle("large", lambda _: large)
        for call in (peer.request("size", large), peer.request("large", b"")):
            with pytest.raises(backend.zt.LimitExceeded, match=r"Limits\.message_bytes_max"):
                await call


@every_backend
@pytest.mark.default_timeouts
async def test_a_request_error_names_the_subject_peer_and_timeout(backend: Backend) -> None:
    async def sleep(_: Any) -> None:
        await backend.sleep_forever()

    async with pair(backend) as (server, peer):
        server.handle("orders", sleep)
        where = rf"to <Peer server at {server.address}>, timeout="
        with pytest.raises(TimeoutError, match=rf"request 'orders' {where}0.01\)"):
            await peer.request("orders", b"", timeout=0.01)
        with pytest.raises(backend.zt.NoHandler, match=rf"request 'order' {where}5.0\)") as none:
            await peer.request("order", b"")
        # A gateway forwards only an error's `text`, so the subject, peer and timeout of the
        # local call must appear in `str(error)` and not in `text`.
        assert none.value.text == "no handler for order"


@every_backend
async def test_every_listen_failure_is_a_configuration_error_with_a_remedy(
    backend: Backend, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for address in (
            f"127.0.0.1:{taken.getsockname()[1]}",
            "203.0.113.1:0",
            f"unix:{tmp_path}/none/socket",
        ):
            with pytest.raises(
                backend.zt.ConfigurationError, match="cannot listen on .*; .*choose"
            ):
                async with open_node(backend, address):
                    pass


@every_backend
async def test_quotes_in_an_error_have_no_backslashes(backend: Backend) -> None:
    async with (
        open_node(backend, cluster="orders") as server,
        open_node(backend, None, cluster="payments") as client,
    ):
        with pytest.raises(backend.zt.WrongCluster, match='cluster "') as caught:
            await client.connect(server.address)
        assert "\\" not in str(caught.value)


def test_acknowledge_docstring_explains_that_the_count_is_cumulative() -> None:
    from ztransport import Stream

    assert "counted from the first" in " ".join((Stream.acknowledge.__doc__ or "").split())


@pytest.mark.parametrize(
    ("settings", "expected_text"),
    [
        ({"address": 5}, "address must be a str, not 5"),
        ({"cluster": None}, "cluster must be a str, not None"),
        ({"node_id": 5}, "node_id must be a str, not 5"),
        ({"advertise": 5}, "advertise must be a str, not int"),
        ({"roles": 5}, "roles must be a tuple"),
        ({"protocols": 5}, "protocols must be a tuple"),
        ({"expose_errors": "yes"}, "expose_errors must be a bool"),
        ({"handler_budget_ms": -1}, "handler_budget_ms is -1: choose 0 to"),
        ({"handler_budget_ms": 0.5}, r"handler_budget_ms must be a whole number, not 0\.5"),
    ],
)
def test_an_invalid_node_setting_is_named_in_the_error(settings: Any, expected_text: str) -> None:
    chosen = {"address": None, "cluster": "c", "node_id": "n", "tls": None, **settings}
    for module in (ztransport, sync):
        with pytest.raises(ztransport.ConfigurationError, match=expected_text):
            module.open_node(**chosen)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("cluster", "c" * 256),
        ("node_id", "ü" * 128),
        ("advertise", "a." * 124 + "abc:9000"),
        ("advertise", "a." * 124 + "ab:0"),
    ],
)
async def test_a_node_does_not_start_with_a_name_that_peers_refuse(setting, value) -> None:
    names = {"cluster": "c", "node_id": "n", setting: value}
    with pytest.raises(ztransport.ConfigurationError, match=f"{setting} has 256 bytes"):
        await ztransport.open_node(None, tls=None, **names).__aenter__()


async def test_peers_accept_the_longest_names_that_a_node_starts_with() -> None:
    names = {"cluster": "c" * 255, "node_id": "ü" * 127 + "n", "advertise": "a." * 124 + "ab:9000"}
    async with ztransport.open_node("127.0.0.1:0", tls=None, **names) as node:
        assert (await node.connect(node.address)).node_id == names["node_id"]


def check_wrong_arguments(node: Any) -> None:
    registering = (node.handle, node.handle_stream, node.subscribe)
    for call, name in (
        *((call, "subject") for call in registering),
        (node.handle_prefix, "prefix"),
    ):
        for wrong in (5, b"orders", check_wrong_arguments):
            with pytest.raises(ztransport.ConfigurationError, match=f"{name} must be a str, not"):
                call(wrong)
    with pytest.raises(ztransport.ConfigurationError, match="buffer_bytes_max is -1"):
        node.subscribe("orders", buffer_bytes_max=-1)


@every_backend
async def test_an_invalid_handler_or_subscription_argument_is_named_in_the_error(
    backend: Backend,
) -> None:
    async with open_node(backend) as node:
        check_wrong_arguments(node)


def test_an_invalid_argument_of_a_sync_node_is_named_in_the_error() -> None:
    with sync.open_node(None, cluster="c", node_id="n", tls=None) as node:
        check_wrong_arguments(node)


@every_backend
async def test_a_metadata_type_error_names_the_offending_key(backend: Backend) -> None:
    wrong = (
        ({"a": "b"}, r'metadata\["a"\] must be bytes, not text'),
        ({"a": 5}, r'metadata\["a"\] must be bytes, not int'),
        ({5: b"b"}, "keys of metadata must be str, not 5"),
        (5, "metadata must be a mapping of str to bytes"),
    )
    async with pair(backend) as (_, peer):
        for metadata, expected_text in wrong:
            with pytest.raises(TypeError, match=expected_text):
                await peer.request("orders", b"", metadata=metadata)


def names_call(error: BaseException, call: str, node: Any) -> bool:
    """Return whether the error's message names the failed call and the peer."""
    assert isinstance(error, ztransport.Error)
    assert error.peer == f"{node.address} (node server)"
    return f"({call} to <Peer server at {node.address}>" in str(error)


@every_backend
@pytest.mark.parametrize(
    ("timeout", "shown"), [(0.918787125000199, "0.919"), (86_400.12345, "86400.123")]
)
async def test_an_error_shows_a_rounded_timeout(backend: Backend, timeout, shown) -> None:
    large = bytes(backend.zt.Limits().message_bytes_max + 1)
    async with pair(backend) as (_, peer):
        with pytest.raises(backend.zt.LimitExceeded) as caught:
            await peer.request("order", large, timeout=timeout)
        assert str(caught.value).endswith(f"timeout={shown})")


@every_backend
@pytest.mark.default_timeouts
@pytest.mark.usefixtures("no_grace_period")
async def test_errors_of_batches_sends_and_streams_name_the_call_and_the_peer(
    backend: Backend,
) -> None:
    large = bytes(backend.zt.Limits().message_bytes_max + 1)
    async with pair(backend) as (server, peer):
        for error in await peer.request_many("order", [b"", large]):
            assert names_call(error, "request 'order'", server)
            assert str(error).endswith("timeout=5.0)")
        with pytest.raises(backend.zt.LimitExceeded) as caught:
            await peer.send("order", large)
        assert names_call(caught.value, "send 'order'", server)
        with pytest.raises(backend.zt.NoHandler) as caught:
            async with peer.open_stream("rows") as stream:
                await anext(stream)
        assert names_call(caught.value, "stream 'rows'", server)


@every_backend
async def test_would_block_distinguishes_missing_credit_from_a_missing_connection(
    backend: Backend,
) -> None:
    limits = backend.zt.Limits(subject_window_count=256)

    async def read(stream: Any) -> None:
        async for _ in stream:
            pass

    client_node = open_node(backend, None, node_id="client", drain_timeout=0)
    async with client_node as client:
        async with open_node(backend, node_id="server", limits=limits, drain_timeout=0) as server:
            server.handle_stream("rows", read)
            subscription = server.subscribe("order")
            peer = await client.connect(server.address)
            await peer.send_many("order", [b""] * limits.subject_window_count)
            with pytest.raises(backend.zt.WouldBlock, match="no flow-control credit") as caught:
                peer.send_nowait("order", b"")
            assert names_call(caught.value, "send 'order'", server)
            assert subscription.subject == "order"
            stream = await peer.open_stream("rows").__aenter__()
        with pytest.raises((backend.zt.ConnectionLost, backend.zt.ShuttingDown)) as caught:
            await anext(stream)
        assert names_call(caught.value, "stream 'rows'", server)
        # The stream's reset can arrive before the end of the connection.
        await until(lambda: not peer.is_up)
        with pytest.raises(backend.zt.WouldBlock, match="there is no connection") as caught:
            peer.send_nowait("order", b"")
        assert names_call(caught.value, "send 'order'", server)


@every_backend
async def test_request_errors_carry_a_remedy_separate_from_their_text(backend: Backend) -> None:
    async def sleep(_: Any) -> None:
        await backend.sleep_forever()

    async with pair(backend) as (server, peer):
        server.handle("slow", sleep)
        server.handle("bug", lambda _: 1 / 0)
        for kind, call in (
            (backend.zt.DeadlineExceeded, peer.request("slow", b"", timeout=0.01)),
            (backend.zt.NoHandler, peer.request("order", b"")),
            (backend.zt.HandlerFailure, peer.request("bug", b"")),
            (backend.zt.LimitExceeded, peer.request("bug", b"", metadata={"a": bytes(5_000)})),
        ):
            with pytest.raises(kind) as caught:
                await call
            assert caught.value.remedy
            assert f"; {caught.value.remedy} (request" in str(caught.value)
            assert caught.value.remedy not in caught.value.text


@every_backend
async def test_the_error_for_too_many_open_streams_names_the_streams_max_limit(
    backend: Backend,
) -> None:
    limits = backend.zt.Limits(streams_max=4)

    async def sleep(_: Any) -> None:
        await backend.sleep_forever()

    async with pair(backend, limits=limits, drain_timeout=0) as (server, peer):
        server.handle_stream("rows", sleep)
        streams = [await peer.open_stream("rows").__aenter__() for _ in range(4)]
        with pytest.raises(backend.zt.LimitExceeded, match=r"Limits\.streams_max"):
            await peer.open_stream("rows").__aenter__()
        for stream in streams:
            await stream.aclose()


def test_creating_a_metrics_collector_outside_a_loop_explains_the_remedy() -> None:
    with (
        sync.open_node(None, cluster="c", node_id="n", tls=None) as node,
        pytest.raises(ztransport.NotSupported, match="make it inside `async with"),
    ):
        Collector(node._inner)
    with pytest.raises(ztransport.ConfigurationError, match="node must be a Node"):
        Collector(5)  # type: ignore[arg-type]


@every_backend
async def test_a_cancelled_fault_from_the_server_raises_deadline_exceeded(backend: Backend) -> None:
    """A server that notices the deadline first replies "cancelled" (code 8, clause W-41)."""

    def cancelled(_: Any) -> None:
        fault = backend.zt.HandlerFailure("cancelled")
        fault.fault_code = 8
        raise fault

    async with pair(backend) as (server, peer):
        server.handle("orders", cancelled)
        with pytest.raises(backend.zt.DeadlineExceeded, match="no answer before the deadline"):
            await peer.request("orders", b"")


@every_backend
async def test_nan_is_rejected_for_every_timeout_argument(backend: Backend) -> None:
    async with pair(backend) as (server, peer):
        for call in (
            peer.request("echo", b"", timeout=math.nan),
            peer.request_many("echo", [b""], timeout=math.nan),
            server.drain(math.nan),
            server.connect(server.address, wait=math.nan),
        ):
            with pytest.raises(zt.ConfigurationError, match="a number of seconds, not nan"):
                await call
        with pytest.raises(zt.ConfigurationError, match="leave_timeout"):
            async with zt.open_cluster(server, sealing="none", leave_timeout=math.nan):
                pass
    with pytest.raises(zt.ConfigurationError, match="drain_timeout"):
        async with open_node(backend, drain_timeout=math.nan):
            pass


def test_a_nan_timeout_option_is_a_usage_error_that_names_the_setting(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with pytest.raises(SystemExit) as ended:
        broker.main(["--cluster", "c", "--plaintext", "--drain-timeout", "nan"])
    assert ended.value.code == 2
    assert "drain_timeout must be a number of seconds, not nan" in capsys.readouterr().err


CLASSES = [one for _, one in inspect.getmembers(zt, inspect.isclass) if issubclass(one, zt.Error)]


@pytest.mark.parametrize("kind", CLASSES)
def test_an_error_keeps_its_fields_when_pickled_or_copied(kind: type[zt.Error]) -> None:
    error = zt.Rejected(7, "no") if kind is zt.Rejected else kind("no")
    error.peer, error.cause, error.remedy, error.retry = "a:1", "why", "what to do", "unknown"
    error.add_note("a note")
    for back in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert (type(back), str(back)) == (kind, str(error))
        assert back.__dict__ == error.__dict__
