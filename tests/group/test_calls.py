"""Requests, one-way messages and streams through a group."""

import gc
import time
import tracemalloc
import weakref
from collections import Counter
from contextlib import AsyncExitStack, suppress

import numpy as np
import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support.backends import TrioBackend, every_backend, open_node
from tests.support.replicas import key_of, named, replicas, responders
from tests.support.waiting import until

TRIO = TrioBackend()


def raising(error, calls=None):
    def handler(message):
        if calls is not None:
            calls.append(message.payload)
        raise error()

    return handler


@every_backend
async def test_requests_go_to_the_least_busy_peer_unless_their_key_selects_a_peer(backend):
    async with replicas(backend) as (group, a, _, _), backend.tasks() as tasks:
        assert await responders(group, 3) == {"a", "b", "c"}
        a.handle("hold", lambda _: backend.sleep_forever())
        key = await key_of(group, a)
        cancel = tasks.start(lambda: group.request("hold", b"", key=key))
        await until(lambda: group.statistics()[a.address].calls_in_flight)
        assert await responders(group) == {"b", "c"}
        assert (
            await responders(group, key=key) == await responders(group, key=key.encode()) == {"a"}
        )
        cancel()


@every_backend
async def test_overloaded_is_retried_on_another_peer_and_repeated_refusals_eject_the_peer(backend):
    async with replicas(backend) as (group, a, _, _):
        a.handle("who", raising(zt.Overloaded))
        assert await responders(group, 60) == {"b", "c"}
        counted = group.statistics()[a.address]
        assert (counted.state, counted.retries) == ("ejected", counted.calls)
        assert counted.calls < 10


async def test_no_handler_retries_cost_no_retry_budget_and_eject_no_peer():
    async with replicas(TRIO) as (group, a, _, _):
        a.handle("new", lambda _: b"ok")
        assert {await group.request("new", b"") for _ in range(100)} == {b"ok"}
        with pytest.raises(zt.NoHandler) as raised:
            await group.request("typo", b"")
        assert raised.value.retry_safe
        assert {each.state for each in group.statistics().values()} == {"healthy"}


@pytest.mark.parametrize("idempotent", [False, True])
@pytest.mark.parametrize("error", [lambda: zt.Rejected(404), KeyError], ids=["rejected", "bug"])
async def test_a_request_whose_handler_failed_is_not_retried(error, idempotent):
    async with replicas(TRIO) as (group, *nodes):
        calls = []
        for node in nodes:
            node.handle("work", raising(error, calls))
        with pytest.raises((zt.Rejected, zt.HandlerFailure)):
            await group.request("work", b"", idempotent=idempotent)
        assert len(calls) == 1


@pytest.mark.parametrize("kind", ["request", "send", "open_stream"])
@pytest.mark.parametrize(("size", "metadata"), [(5 << 20, None), (0, {"a": bytes(5_000)})])
async def test_an_oversized_call_is_not_retried_at_peers_with_the_same_limit(kind, size, metadata):
    async with replicas(TRIO) as (group, *_):
        with pytest.raises(zt.LimitExceeded):
            await getattr(group, kind)("who", bytes(size), metadata=metadata)
        assert sum(each.retries for each in group.statistics().values()) == 0


async def test_the_text_of_an_error_does_not_decide_whether_it_is_retried():
    attempts = []
    for text in ("too many topics", "too many topics for message_bytes_max"):
        async with replicas(TRIO) as (group, *nodes):
            calls = []
            for node in nodes:
                node.handle("work", raising(lambda text=text: zt.LimitExceeded(text), calls))
            with pytest.raises(zt.LimitExceeded):
                await group.request("work", b"")
            attempts.append(len(calls))
    assert attempts == [3, 3]


async def test_a_large_request_finds_the_one_peer_whose_limit_allows_it():
    async with (
        open_node(TRIO, node_id="large", limits=zt.Limits(message_bytes_max=8 << 20)) as large,
        replicas(TRIO) as (_, *small),
        zt.open_group(small[0], [node.address for node in (named(large), *small)]) as group,
    ):
        await until(lambda: len(group.peers) == 4)
        for _ in range(4):
            assert await group.request("who", bytearray(5 << 20)) == b"large"


async def test_an_oversized_buffer_is_refused_without_being_copied():
    payload = np.empty(256 << 20, "u1")
    async with replicas(TRIO) as (group, *_):
        tracemalloc.start()
        try:
            for call in (group.request, group.send, group.open_stream):
                with pytest.raises(zt.LimitExceeded):
                    await call("who", payload)
            for call in (group.request_all, group.send_all):
                results = await call("who", payload)
                assert list(map(type, results.values())) == [zt.LimitExceeded] * 3
            assert tracemalloc.get_traced_memory()[1] < len(payload) / 2
        finally:
            tracemalloc.stop()


@pytest.mark.slow
async def test_retries_do_not_multiply_an_overload():
    async with replicas(TRIO) as (group, *nodes):
        calls = []
        for node in nodes:
            node.handle("work", raising(zt.Overloaded, calls))
        for _ in range(1_000):
            with pytest.raises(zt.Overloaded) as raised:
                await group.request("work", b"")
            assert raised.value.retry_safe
        assert 1_000 < len(calls) < 1_500
        assert sum(each.retries_denied for each in group.statistics().values()) > 500


async def test_a_groups_only_peer_is_retried_after_a_pause():
    async with replicas(TRIO, "a") as (group, a):

        def refuse_once(_):
            named(a)
            raise zt.Overloaded

        a.handle("who", refuse_once)
        assert await responders(group, 1) == {"a"}


@every_backend
@pytest.mark.parametrize("idempotent", [False, True])
async def test_only_an_idempotent_request_survives_a_lost_connection(backend, idempotent):
    async with replicas(backend) as (group, a, _, _), backend.tasks() as tasks:
        key = await key_of(group, a)

        async def crash(_):
            tasks.start(a.aclose)
            await backend.sleep_forever()

        a.handle("who", crash)
        if idempotent:
            assert await responders(group, 1, key=key, idempotent=True) <= {"b", "c"}
        else:
            with pytest.raises(zt.ShuttingDown) as raised:
                await group.request("who", b"", key=key)
            assert not raised.value.retry_safe
        assert await responders(group) == {"b", "c"}


async def test_an_error_is_not_retry_safe_if_an_earlier_attempt_may_have_run():
    async with replicas(TRIO, "ab") as (group, a, b):
        key = await key_of(group, a)
        a.handle("work", raising(zt.ConnectionLost))
        b.handle("work", raising(zt.NoHandler))
        with pytest.raises(zt.NoHandler) as raised:
            await group.request("work", b"", key=key, idempotent=True)
        assert not raised.value.retry_safe


@pytest.mark.slow
@every_backend
async def test_a_peer_that_times_out_is_ejected_and_later_readmitted(backend):
    async with replicas(backend) as (group, a, _, _):
        key = await key_of(group, a)
        a.handle("who", lambda _: backend.sleep_forever())
        with pytest.raises(zt.DeadlineExceeded):
            await group.request("who", b"", key=key, timeout=0.02)
        assert group.statistics()[a.address].state == "ejected"
        named(a)
        while "a" not in await responders(group):
            pass
        assert await responders(group, 3) == {"a", "b", "c"}


@every_backend
@pytest.mark.parametrize("expected", [b"b", zt.Rejected], ids=["reply", "rejection"])
async def test_a_hedged_second_attempt_answers_for_a_silent_peer_and_cancels_the_first(
    backend, expected
):
    async with replicas(backend, "ab") as (group, a, b):
        key, cancelled = await key_of(group, a), backend.Event()

        async def hang(_):
            try:
                await backend.sleep_forever()
            finally:
                cancelled.set()

        a.handle("who", hang)
        if expected is zt.Rejected:
            b.handle("who", raising(lambda: zt.Rejected(404)))
        try:
            outcome = await group.request("who", b"", key=key, idempotent=True, timeout=1)
        except zt.Rejected as error:
            outcome = type(error)
        assert outcome == expected
        await cancelled.wait()
        assert group.statistics()[a.address].state == "ejected"


@every_backend
async def test_a_slow_first_attempt_can_still_win_and_cancels_the_hedged_second_attempt(backend):
    async with replicas(backend, "ab") as (group, a, b):
        key, began, cancelled = await key_of(group, a), backend.Event(), backend.Event()

        async def slow(_):
            await began.wait()
            return b"a"

        async def backup(_):
            began.set()
            try:
                await backend.sleep_forever()
            finally:
                cancelled.set()

        a.handle("who", slow)
        b.handle("who", backup)
        assert await responders(group, 1, key=key, idempotent=True, timeout=1) == {"a"}
        await cancelled.wait()
        assert {each.state for each in group.statistics().values()} == {"healthy"}


@pytest.mark.skipif(not hasattr(trio.Cancelled, "source"), reason="needs Trio 0.31")
@pytest.mark.parametrize(("is_deadline", "state"), [(True, "ejected"), (False, "healthy")])
async def test_the_deadline_of_a_cancel_scope_is_a_timeout_and_another_cancellation_is_not(
    is_deadline, state
):
    async with replicas(TRIO) as (group, a, _, _):
        key, scope = await key_of(group, a), trio.CancelScope()

        async def hang(_):
            if is_deadline:
                scope.deadline = trio.current_time()
            else:
                scope.cancel()
            await trio.sleep_forever()

        a.handle("who", hang)
        with scope:
            await group.request("who", b"", key=key)
        counted = group.statistics()[a.address]
        assert (counted.state, counted.timeouts) == (state, is_deadline)


@pytest.mark.slow
async def test_an_idempotent_request_gets_its_second_attempt_before_a_cancel_scope_expires():
    async with replicas(TRIO, "ab") as (group, a, _):
        key = await key_of(group, a)
        a.handle("who", lambda _: TRIO.sleep_forever())
        with trio.fail_after(3):
            assert await responders(group, 1, key=key, idempotent=True, timeout=None) == {"b"}


@every_backend
async def test_peer_for_returns_the_peer_that_a_key_selects_or_says_why_there_is_none(backend):
    async with replicas(backend) as (group, *nodes):
        for key in map(str, range(10)):
            assert {group.peer_for(key).node_id} == await responders(group, 1, key=key)
        for node in nodes:
            await node.aclose()
        await until(lambda: not group.peers)
        with pytest.raises(zt.ConnectFailed, match=nodes[0].address) as raised:
            await group.peer_for(b"key").request("who", b"")
        assert raised.value.retry_safe
    with pytest.raises(zt.Closed):
        group.peer_for(b"key")


async def test_a_request_forwarded_to_a_groups_peer_survives_the_drain_of_that_peer():
    async with replicas(TRIO, "a") as (_, a), open_node(TRIO) as front, TRIO.tasks() as tasks:

        async def restart(_):
            tasks.start(a.drain)
            await until(lambda: group.statistics()[a.address].state == "disconnected")
            await trio.testing.wait_all_tasks_blocked()
            return b"done"

        a.handle("work", restart)
        front.handle("work", lambda message: message.forward(group.peer_for("key")))
        async with zt.open_group(front, [a.address]) as group:
            await until(lambda: group.peers)
            assert await (await front.connect(front.address)).request("work", b"") == b"done"


def test_group_timeouts_follow_a_mock_clock():
    clock = trio.testing.MockClock()

    async def main():
        async with replicas(TRIO, "a") as (group, a):

            async def take_an_hour(_):
                clock.jump(3_600)
                await trio.sleep_forever()

            a.handle("who", take_an_hour)
            with pytest.raises(zt.DeadlineExceeded):
                await group.request("who", b"", timeout=600)

    trio.run(main, clock=clock)


@every_backend
async def test_a_draining_peer_finishes_its_calls_and_gets_no_new_ones(backend):
    async with replicas(backend) as (group, a, _, _), backend.tasks() as tasks:
        key, began, may_end, replies = (
            await key_of(group, a),
            backend.Event(),
            backend.Event(),
            [],
        )

        async def long(_):
            began.set()
            await may_end.wait()
            return b"done"

        async def call():
            replies.append(await group.request("long", b"", key=key))

        a.handle("long", long)
        tasks.start(call)
        await began.wait()
        tasks.start(a.drain)
        while await responders(group, 1, key=key) == {"a"}:
            pass
        assert await responders(group) == {"b", "c"}
        may_end.set()
        await until(lambda: replies)
        assert replies == [b"done"]


@pytest.mark.slow
async def test_no_call_fails_or_misses_a_peer_while_connections_are_replaced():
    limits = zt.Limits(connection_age_max_ms=1_000)
    async with replicas(TRIO, limits=limits, drain_timeout=5) as (group, *nodes):
        while min(node.statistics().accepted for node in nodes) < 2:
            assert set((await group.request_all("who", b"")).values()) == {b"a", b"b", b"c"}
            await responders(group)


@pytest.mark.slow
@pytest.mark.parametrize("side", ["client", "servers"])
async def test_a_maximum_age_replaces_connections_and_moves_no_key(side):
    limits = {side: zt.Limits(connection_age_max_ms=200)}
    async with (
        replicas(TRIO, limits=limits.get("servers")) as (_, *nodes),
        open_node(TRIO, None, limits=limits.get("client")) as client,
        zt.open_group(client, [node.address for node in nodes]) as group,
    ):
        await until(lambda: len(group.peers) == 3)
        key = await key_of(group, nodes[0])
        while nodes[0].statistics().accepted < 6:
            assert await responders(group, key=key) == {"a"}
        assert sum(each.errors for each in group.statistics().values()) == 0


async def test_a_group_redials_no_sooner_than_its_nodes_limits_allow():
    limits = zt.Limits(redial_base_ms=3_600_000, redial_cap_ms=3_600_000)
    async with (
        replicas(TRIO, "ab") as (_, a, b),
        open_node(TRIO, None, limits=limits) as client,
        zt.open_group(client, [a.address, b.address]) as group,
    ):
        await until(lambda: len(group.peers) == 2)
        await group.peers[a.address].aclose()
        results = await group.request_all("who", b"", timeout=None)
        assert isinstance(results[a.address], zt.ConnectFailed)
        assert client.statistics().dialled == 2


@every_backend
async def test_request_all_returns_each_peers_reply_or_error_under_the_peers_name(backend):
    async with replicas(backend) as (group, a, b, c):
        b.handle("who", raising(lambda: zt.Rejected(409)))
        await c.aclose()
        results = await group.request_all("who", b"")
        assert results.pop(a.address) == b"a"
        kinds = {name: type(error) for name, error in results.items()}
        assert kinds[b.address] is zt.Rejected
        assert issubclass(kinds[c.address], ConnectionError)


@every_backend
async def test_request_all_finishes_the_calls_beyond_its_quorum_even_if_the_group_closes(backend):
    async with replicas(backend) as (group, a, b, c), backend.tasks() as tasks:
        may_end, stored = backend.Event(), []

        async def slow(message):
            await may_end.wait()
            stored.append(message.payload)

        c.handle("who", slow)
        payload = np.ones(2, "u2")
        assert await group.request_all("who", payload, quorum=2) == {
            a.address: b"a",
            b.address: b"b",
        }
        payload[:] = 0
        tasks.start(group.aclose)
        await responders(group)
        may_end.set()
        await until(lambda: not group.peers)
        assert stored == [b"\1\0\1\0"]


@every_backend
async def test_group_sends_are_balanced_routed_by_key_or_broadcast(backend):
    async with replicas(backend) as (group, *nodes):
        got = Counter()
        for node in nodes:
            node.handle("note", lambda m, name=node.node_id: got.update([(name, m.payload)]))
        key = await key_of(group, nodes[1])
        for _ in range(6):
            await group.send("note", b"any")
        for _ in range(3):
            await group.send("note", b"key", key=key)
        assert await group.send_all("note", b"all") == {node.address: None for node in nodes}
        await until(lambda: got.total() == 12)
        spread = {(name, b"any"): 2 for name in "abc"} | {(name, b"all"): 1 for name in "abc"}
        assert got == {**spread, ("b", b"key"): 3}


@every_backend
async def test_a_peer_without_credit_does_not_block_sends_to_other_peers(backend):
    async with replicas(backend, "ab") as (group, a, b):
        key, unread, got = await key_of(group, a), a.subscribe("note", buffer_bytes_max=0), []
        b.handle("note", lambda message: got.append(len(message.payload)))
        for _ in range(200):
            await group.send("note", bytes(50_000))
        with pytest.raises(zt.DeadlineExceeded) as raised:  # noqa: PT012
            for _ in range(200):
                await group.peers[a.address].send("note", bytes(50_000), timeout=0.05)
        results = await group.send_all("note", bytes(50_001), timeout=0.05)
        assert results[b.address] is None
        assert isinstance(results[a.address], zt.DeadlineExceeded)
        with pytest.raises(zt.DeadlineExceeded) as raised:
            await group.send("note", bytes(50_000), key=key, timeout=0.05)
        assert raised.value.retry_safe
        await until(lambda: 50_001 in got)
        assert len(got) > 150
        unread.close()


@every_backend
async def test_a_keyed_send_that_timed_out_goes_to_no_other_peer_if_its_timer_was_early(backend):
    async with replicas(backend, "ab") as (group, a, b):
        key, unread = await key_of(group, a), a.subscribe("note", buffer_bytes_max=0)
        b.handle("note", lambda _: None)
        now = group._pool.now()
        group._pool.now = lambda: now  # uvloop's timers can fire before the group's deadline.
        with pytest.raises(zt.DeadlineExceeded):  # noqa: PT012
            for _ in range(200):
                await group.send("note", bytes(50_000), key=key, timeout=0.05)
        unread.close()


@every_backend
def test_a_busy_sender_never_waits_at_a_peer_without_credit_while_another_has_some(
    backend, monkeypatch
):
    monkeypatch.setattr("ztransport._group.sending.CREDIT_WAIT_SECONDS", 3_600)

    async def main():
        async with replicas(backend, "ab") as (group, a, b):
            unread = a.subscribe("note", buffer_bytes_max=0)
            b.handle("note", lambda _: None)
            with suppress(zt.DeadlineExceeded):
                for _ in range(1_000):
                    await group.peers[a.address].send("note", bytes(5_000), timeout=0.05)
            for _ in range(10):
                time.sleep(0.005)  # noqa: ASYNC251
                await group.send("note", bytes(5_000))
            unread.close()

    backend.run(main)


async def test_a_busy_task_sends_to_all_peers_with_credit_before_it_waits_for_one_without():
    async def send_when_busy():
        await group.peers[b.address].send("other", b"")  # begins the time slice
        time.sleep(0.01)  # noqa: ASYNC251
        await group.send_all("note", bytes(50_000), timeout=None)

    async with replicas(TRIO, "ab") as (group, a, b), trio.open_nursery() as nursery:
        unread, notes = a.subscribe("note", buffer_bytes_max=0), b.subscribe("note")
        with pytest.raises(zt.DeadlineExceeded):  # noqa: PT012
            for _ in range(1_000):
                await group.peers[a.address].send("note", bytes(50_000), timeout=0.05)
        nursery.start_soon(send_when_busy)
        assert len((await anext(notes)).payload) == 50_000
        unread.close()


@every_backend
@pytest.mark.parametrize("reader", [0, 1])
async def test_send_all_reaches_a_peer_that_regains_credit_while_another_is_stalled(
    backend, reader
):
    large = bytes(1 << 20)  # One unread message fills a subject's first window.

    def waiting():
        return sum(each.calls_in_flight for each in group.statistics().values())

    async with replicas(backend, "ab") as (group, *nodes), backend.tasks() as tasks:
        notes = [node.subscribe("note") for node in nodes]
        assert set((await group.send_all("note", large, timeout=None)).values()) == {None}
        cancel = tasks.start(lambda: group.send_all("note", large + b"!", timeout=None))
        await until(waiting)
        assert [len((await anext(notes[reader])).payload) - len(large) for _ in "12"] == [0, 1]
        cancel()
        await until(lambda: not waiting())
        assert group.statistics()[nodes[1 - reader].address].calls == 1
        for each in notes:
            each.close()


@every_backend
async def test_new_streams_go_to_the_peer_with_the_fewest_open_streams(backend):
    async with replicas(backend) as (group, *nodes), AsyncExitStack() as stack:

        async def greet(stream, name):
            await stream.send(name + stream.payload)
            await anext(stream, None)

        for node in nodes:
            node.handle_stream("feed", lambda s, name=node.node_id: greet(s, name.encode()))
        key = await key_of(group, nodes[0])
        for _ in range(2):
            stack.callback((stream := await group.open_stream("feed", key=key)).close)
            assert await anext(stream) == b"a"
        opened = [await stack.enter_async_context(group.open_stream("feed", b"!")) for _ in "1234"]
        assert Counter([await anext(each) for each in opened]) == {b"b!": 2, b"c!": 2}
        assert await responders(group) == {"a", "b", "c"}


async def test_streams_that_busy_tasks_open_at_once_are_spread_evenly():
    async with replicas(TRIO) as (group, *nodes), AsyncExitStack() as stack:
        chosen = Counter()

        async def open_when_busy():
            await group.send("note", b"")  # begins the time slice
            time.sleep(0.01)  # noqa: ASYNC251
            stream = await stack.enter_async_context(group.open_stream("feed"))
            chosen[stream.peer.node_id] += 1

        for node in nodes:
            node.handle("note", lambda _: None)
            node.handle_stream("feed", lambda stream: anext(stream, None))
        key = await key_of(group, nodes[0])
        await stack.enter_async_context(group.open_stream("feed", key=key))
        async with trio.open_nursery() as nursery:
            for _ in range(8):
                nursery.start_soon(open_when_busy)
        assert chosen == {"a": 2, "b": 3, "c": 3}


@every_backend
async def test_invalid_arguments_raise_in_the_caller_and_eject_no_peer(backend):
    async with replicas(backend) as (group, *_):
        for call in (group.request, group.request_all, group.send, group.send_all):
            with pytest.raises(zt.ConfigurationError, match="a subject must have"):
                await call("", b"")
            with pytest.raises(zt.ConfigurationError, match="timeout"):
                await call("who", b"", timeout=float("nan"))
            with pytest.raises(TypeError, match="encode it"):
                await call("who", "text")
            with pytest.raises(TypeError, match="metadata"):
                await call("who", b"", metadata={"a": 1})
        with pytest.raises(TypeError, match=r"key=str\(value\)"):
            await group.request("who", b"", key=7)
        with pytest.raises(zt.ConfigurationError, match="quorum"):
            await group.request_all("who", b"", quorum=0)
        counted = group.statistics().values()
        assert {(each.state, each.calls_in_flight) for each in counted} == {("healthy", 0)}


async def test_an_error_from_a_group_call_inside_a_handler_is_not_retry_safe_for_its_caller():
    async with replicas(TRIO, "a") as (group, a), open_node(TRIO) as front:
        await a.aclose()
        await until(lambda: not group.peers)
        front.handle("order", lambda _: group.request("who", b"", timeout=0.01))
        with pytest.raises(zt.DeadlineExceeded) as raised:
            await (await front.connect(front.address)).request("order", b"")
        assert not raised.value.retry_safe
        assert a.address not in raised.value.text


@every_backend
@pytest.mark.parametrize("idempotent", [False, True])
def test_a_failed_request_is_freed_without_the_garbage_collector(backend, idempotent):
    class Metadata(dict):
        pass

    async def main():
        async with replicas(backend) as (group, *nodes):
            for node in nodes:
                node.handle("work", raising(zt.Overloaded))
            alive = weakref.ref(metadata := Metadata())
            with suppress(zt.Overloaded):
                await group.request("work", b"", metadata=metadata, idempotent=idempotent)
            del metadata
            assert alive() is None

    gc.disable()
    try:
        backend.run(main)
    finally:
        gc.enable()
