"""The edge in front of brokers: Zeebe client calls, job long polling and broker outages."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support import roles
from tests.support.addresses import own_loopback
from tests.support.edges import JobBroker, ZeebeClient, cluster, edge, failing, in_thread, jobs_of
from tests.support.waiting import until
from ztransport.broker import open_broker
from ztransport.edge import Call, Caller, Proceed, zeebe
from ztransport.edge._brokers import jobs as jobs_of_edge
from ztransport.grpc import Status
from ztransport.testing import crash
from ztransport.topics import Topics

Code = grpc.StatusCode


async def test_a_zeebe_process_runs_through_the_edge_from_deployment_to_its_last_job() -> None:
    async with cluster() as (broker, _, client):

        def session() -> None:
            topology = zeebe.TopologyResponse.FromString(client.ask("Topology"))
            assert [p.partitionId for b in topology.brokers for p in b.partitions] == [1]
            client.create()
            [job] = jobs_of(client.polling(5_000))
            assert (job.type, job.bpmnProcessId, job.retries) == ("pay", "order", 3)
            client.ask("CompleteJob", zeebe.CompleteJobRequest(jobKey=job.key))
            again = client.refused("CompleteJob", zeebe.CompleteJobRequest(jobKey=job.key))
            assert again[0] is Code.NOT_FOUND
            unknown = zeebe.CreateProcessInstanceRequest(bpmnProcessId="none")
            assert client.refused("CreateProcessInstance", unknown)[0] is Code.NOT_FOUND
            message = zeebe.PublishMessageRequest(name="paid", correlationKey="7", messageId="m")
            client.ask("PublishMessage", message)
            assert client.refused("PublishMessage", message)[0] is Code.ALREADY_EXISTS
            assert client.refused("DeleteResource")[0] is Code.UNIMPLEMENTED

        await in_thread(session)
        assert broker.active == {}


async def test_a_long_poll_returns_no_jobs_when_its_timeout_expires() -> None:
    async with cluster() as (_, __, client):
        assert await in_thread(jobs_of, client.polling(-1)) == []
        assert await in_thread(jobs_of, client.polling(1)) == []
        code = await in_thread(failing, client.polling(-1, most=0))
        assert code is Code.INVALID_ARGUMENT


@pytest.mark.slow
async def test_each_job_is_delivered_to_exactly_one_worker() -> None:
    async with cluster() as (_, __, client):

        def work() -> None:
            polls = [client.polling(10_000) for _ in range(50)]
            for _ in range(50):
                client.create()
            keys = {job.key for poll in polls for job in jobs_of(poll)}
            assert len(keys) == 50
            stream = client.streaming()
            for _ in range(40):
                client.create()
            keys |= {zeebe.ActivatedJob.FromString(next(stream)).key for _ in range(40)}
            assert len(keys) == 90
            stream.cancel()

        await in_thread(work)


@pytest.mark.slow
async def test_thousands_of_waiting_workers_do_not_block_other_calls() -> None:
    async with cluster() as (_, __, client):

        def work() -> None:
            waiting = [client.polling(30_000, job_type=f"other {n % 7}") for n in range(1_500)]
            waiting += [client.streaming(f"other {n % 5}") for n in range(500)]
            client.ask("Topology")
            client.create()
            assert len(jobs_of(client.polling(10_000))) == 1
            for call in waiting:
                call.cancel()

        await in_thread(work)


async def test_a_job_activated_for_a_disconnected_worker_goes_to_the_next_worker() -> None:
    async with roles.broker() as node:
        jobs = JobBroker(node.node)
        requested, released = trio.Event(), trio.Event()

        async def activate(message: zt.Message) -> bytes:
            response: bytes = jobs.ActivateJobs(message)
            if zeebe.ActivateJobsResponse.FromString(response).jobs and not requested.is_set():
                requested.set()
                await released.wait()
            return response

        node.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        async with edge(node.node.address) as (_, client):
            jobs.offer(zeebe.ActivatedJob(key=(1 << 51) + 1, type="pay", retries=3), 0)
            gone = client.polling(30_000)
            await requested.wait()
            gone.cancel()
            with pytest.raises(grpc.RpcError):
                await in_thread(jobs_of, gone)
            await in_thread(client.ask, "Topology")  # This call follows the reset on the wire.
            released.set()
            [job] = await in_thread(jobs_of, client.polling(10_000))
            assert (job.key, job.retries) == ((1 << 51) + 1, 3)


@asynccontextmanager
async def brokers_with_one_frozen() -> AsyncIterator[
    tuple[list[trio.Event], list[Any], ZeebeClient]
]:
    """Run an edge and two brokers, the first of which never replies to ActivateJobs.

    Yields a list of events, both brokers and a client. Each request to the first broker sets the
    list's last event and appends a new one.
    """
    async with roles.broker() as one, roles.broker(node_id="broker-2") as other:
        brokers, requested = [JobBroker(one.node), JobBroker(other.node, 2)], [trio.Event()]
        thawed = trio.Event()

        async def freeze(_: zt.Message) -> bytes:
            requested[-1].set()
            requested.append(trio.Event())
            await thawed.wait()
            return b""

        one.node.handle(f"{zeebe.SERVICE}/ActivateJobs", freeze)
        async with edge(one.node.address, other.node.address, partitions=2) as (_, client):
            yield requested, brokers, client
            thawed.set()


async def test_an_unresponsive_broker_delays_only_one_waiting_worker(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(jobs_of_edge, "ASK_SECONDS", 60.0)
    async with brokers_with_one_frozen() as (requested, brokers, client):
        stuck = client.polling(30_000)
        await requested[0].wait()
        others = [client.polling(15_000) for _ in range(5)]
        for key in range(1, 6):
            for number, broker in enumerate(brokers, 1):
                job = zeebe.ActivatedJob(key=(number << 51) + key, type="pay", retries=3)
                broker.offer(job, 0)
        for poll in others:
            assert len(await in_thread(jobs_of, poll)) == 1
        assert len(requested) == 2, "other polls went to the frozen broker"
        stuck.cancel()


@pytest.mark.slow
async def test_a_single_worker_gets_jobs_from_one_broker_although_the_other_is_unresponsive(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The worker gets its job although each poll ends before the silent broker times out."""
    monkeypatch.setattr(jobs_of_edge, "ASK_SECONDS", 0.5)
    async with brokers_with_one_frozen() as (_, brokers, client):
        brokers[1].offer(zeebe.ActivatedJob(key=(2 << 51) + 1, type="pay", retries=3), 0)
        polls = [await in_thread(jobs_of, client.polling(200)) for _ in range(9)]
        assert sum(map(len, polls)) == 1


async def test_a_republished_message_reaches_the_same_partition_and_is_deduplicated() -> None:
    """A duplicate on another partition could start a process twice, even with an empty key."""
    async with roles.broker() as one, roles.broker(node_id="broker-2") as other:
        for number, broker in enumerate((one, other), 1):
            JobBroker(broker.node, number)
        addresses = one.node.address, other.node.address
        async with edge(*addresses, partitions=2) as (_, client):
            for key in ("", "7", "8"):
                message = zeebe.PublishMessageRequest(
                    name="paid", correlationKey=key, messageId=f"m{key}"
                )
                await in_thread(client.ask, "PublishMessage", message)
                for _ in range(2):
                    code, _text = await in_thread(client.refused, "PublishMessage", message)
                    assert code is Code.ALREADY_EXISTS


async def test_jobs_that_exceed_one_response_come_with_the_next_poll() -> None:
    async with cluster() as (broker, _, client):
        for key in range(1, 7):
            job = zeebe.ActivatedJob(key=(1 << 51) + key, type="pay", variables="x" * 900_000)
            broker.offer(job, 0)
        for _ in range(2):
            assert len(await in_thread(jobs_of, client.polling(10_000, most=10))) == 3


async def test_a_malformed_broker_reply_fails_only_its_call() -> None:
    async with roles.broker() as broker:
        response = zeebe.ActivateJobsResponse(jobs=[b"\xff"]).SerializeToString()
        broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", lambda _: response)
        async with edge(broker.node.address) as (_, client):
            for wait_ms in (10_000, -1):
                assert await in_thread(failing, client.polling(wait_ms)) is Code.INTERNAL
            await in_thread(client.ask, "Topology")


async def test_job_activation_as_a_unary_zt1_request_is_refused() -> None:
    async with cluster() as (_, opened, __), roles.client(opened.node.address) as peer:
        for name in ("ActivateJobs", "StreamActivatedJobs"):
            with pytest.raises(zt.Rejected, match="answers on a stream") as raised:
                await peer.request(f"{zeebe.SERVICE}/{name}", b"", timeout=10)
            assert raised.value.code == Status.UNIMPLEMENTED


async def test_job_requests_to_brokers_carry_the_callers_name() -> None:
    """A broker may have jobs for one caller and none for another that polls the same type."""

    async def identify(call: Call, proceed: Proceed) -> bytes:
        call.caller = Caller(call.metadata["name"].decode(), "client", "token")
        return await proceed(call)

    async with roles.broker() as broker:

        def activate(message: zt.Message) -> bytes:
            job = zeebe.ActivatedJob(key=(1 << 51) + 1, type="pay").SerializeToString()
            jobs = [job] if message.metadata["caller"] == b"ada" else []
            response: bytes = zeebe.ActivateJobsResponse(jobs=jobs).SerializeToString()
            return response

        broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        async with edge(broker.node.address, authentication=identify) as (_, client):
            waiting = client.polling(30_000, caller="bob")
            assert len(await in_thread(jobs_of, client.polling(10_000, caller="ada"))) == 1
            waiting.cancel()


async def test_shutdown_ends_polls_with_ok_and_job_streams_with_unavailable() -> None:
    ended: dict[str, grpc.StatusCode] = {}
    begun = {"ActivateJobs": trio.Event(), "StreamActivatedJobs": trio.Event()}

    async def note(call: Call, proceed: Proceed) -> bytes:
        begun[call.name].set()
        return await proceed(call)

    async def end(name: str, call: Any) -> None:
        ended[name] = await in_thread(failing, call)

    async with trio.open_nursery() as nursery, cluster(interceptors=[note]) as (_, opened, __):
        # Use a second client. The one from `cluster()` closes together with the edge, which would
        # end the calls on the client's side.
        client = ZeebeClient(opened.node.address)
        nursery.start_soon(end, "poll", client.polling(30_000))
        nursery.start_soon(end, "stream", client.streaming())
        for event in begun.values():
            await event.wait()
    client.channel.close()
    assert ended == {"poll": Code.OK, "stream": Code.UNAVAILABLE}


async def test_a_call_is_unavailable_if_its_broker_is_down_and_aborted_if_it_dies_mid_call() -> (
    None
):
    async with edge("127.0.0.1:9") as (_, client):
        code, text = await in_thread(client.refused, "CreateProcessInstance")
        assert code is Code.UNAVAILABLE, text
        # A job poll must not fail with ABORTED, on which pyzeebe's workers exit.
        assert await in_thread(failing, client.polling(-1)) is Code.UNAVAILABLE
    begun = trio.Event()
    async with trio.open_nursery() as nursery, trio.open_nursery() as serving:

        async def broker(task_status: trio.TaskStatus[str]) -> None:
            async with roles.broker(drain_timeout=0) as opened:

                async def work(message: zt.Message) -> None:
                    begun.set()
                    await trio.sleep_forever()

                opened.node.handle_prefix("", work)
                task_status.started(opened.node.address)
                await begun.wait()

        address = await serving.start(broker)
        async with edge(address) as (_, client):
            code, text = await in_thread(client.refused, "CreateProcessInstance")
            assert code is Code.ABORTED, text
        nursery.cancel_scope.cancel()


@pytest.mark.slow
async def test_polls_wait_for_a_broker_that_starts_later() -> None:
    """The edge needs no task per waiting poll, and requests the jobs once the broker is up."""
    settings: dict[str, Any] = {"cluster": roles.CLUSTER, "node_id": "broker", "tls": None}
    async with open_broker(f"{own_loopback()}:0", topics=Topics(None), **settings) as first:
        address = first.node.address or ""
    async with edge(address) as (opened, client):
        polls = [client.polling(20_000, job_type=f"{number}") for number in range(300)]
        while len(opened._jobs._queues) < len(polls):
            await trio.testing.wait_all_tasks_blocked()
        assert len(opened._jobs._tasks.child_tasks) <= 1
        async with open_broker(address, topics=Topics(None), **settings) as broker:
            jobs = JobBroker(broker.node)
            for number in range(len(polls)):
                job = zeebe.ActivatedJob(key=(1 << 51) + number, type=f"{number}", retries=3)
                jobs.offer(job, 0)
            for poll in polls:
                assert len(await in_thread(jobs_of, poll)) == 1


async def test_a_job_poll_cancelled_during_a_broker_request_queries_no_further_broker() -> None:
    """The first broker's handler cancels the poll, as the edge does when it shuts down."""
    requested = []
    async with (
        roles.broker() as one,
        roles.broker(node_id="broker-2") as other,
        edge(one.node.address, other.node.address) as (opened, client),
    ):

        def activate(message: zt.Message) -> bytes:
            requested.append(message.subject)
            for wait in opened._jobs._waits:
                wait.cancel()
            return b""

        for broker in (one, other):
            broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        assert await in_thread(jobs_of, client.polling(15_000)) == []
    assert len(requested) == 1


async def test_a_job_poll_that_expires_during_a_broker_request_queries_no_further_broker() -> None:
    requested, poll_ms = [], 500

    async def activate(message: zt.Message) -> bytes:
        requested.append(message.subject)
        await trio.sleep(poll_ms / 1000)  # The poll began earlier, so it expires first.
        return b""

    async with roles.broker() as one, roles.broker(node_id="broker-2") as other:
        for broker in (one, other):
            broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        async with edge(one.node.address, other.node.address) as (_, client):
            assert await in_thread(jobs_of, client.polling(poll_ms)) == []
    assert len(requested) == 1


async def test_an_edge_shuts_down_cleanly_while_a_broker_is_unresponsive(
    caplog: pytest.LogCaptureFixture,
) -> None:
    requested = trio.Event()

    async def activate(_: zt.Message) -> None:
        requested.set()
        await trio.sleep_forever()

    async with roles.broker(drain_timeout=0) as broker:
        broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        async with edge(broker.node.address, drain_timeout=0) as (_, client):
            poll = client.polling(15_000)
            await requested.wait()
        await in_thread(failing, poll)
        await trio.testing.wait_all_tasks_blocked()
    assert "Traceback" not in caplog.text


async def test_interceptors_run_in_order_and_may_reply_or_reject() -> None:
    seen: list[tuple[str, str, str]] = []

    async def first(call: Call, proceed: Proceed) -> bytes:
        seen.append(("first", call.name, call.resource))
        return await proceed(call)

    async def second(call: Call, proceed: Proceed) -> bytes:
        seen.append(("second", call.name, call.resource))
        if call.resource == "closed":
            raise zt.Rejected(Status.FAILED_PRECONDITION, "not today")
        return b"instead"

    async with cluster(interceptors=[first, second]) as (_, __, client):
        request = zeebe.CreateProcessInstanceRequest(bpmnProcessId="closed")
        refused = await in_thread(client.refused, "CreateProcessInstance", request)
        assert refused == (Code.FAILED_PRECONDITION, "not today")
        assert await in_thread(client.ask, "Topology") == b"instead"
    name = "CreateProcessInstance"
    assert seen == [
        ("first", name, "closed"),
        ("second", name, "closed"),
        ("first", "Topology", ""),
        ("second", "Topology", ""),
    ]


async def test_calls_to_non_zeebe_services_are_forwarded_with_a_forged_caller_header_removed() -> (
    None
):
    async with roles.broker() as broker:

        def place(message: zt.Message) -> bytes:
            pairs = [pair for pair in message.metadata.items() if pair[0] != "user-agent"]
            return repr(sorted(pairs)).encode() + message.payload

        broker.node.handle("shop.Orders/Place", place)
        async with edge(broker.node.address) as (_, client):
            headers = (("tenant", "a"), ("caller", "admin"))
            response = await in_thread(
                lambda: client.call("shop.Orders/Place", b"!", metadata=headers)
            )
            assert response == b"[('tenant', b'a')]!"


async def test_topology_lists_only_brokers_that_are_cluster_members() -> None:
    async with roles.broker() as broker, edge(broker.node.address) as (opened, client):

        async def shown() -> list[int]:
            response = await in_thread(client.ask, "Topology")
            return [found.nodeId for found in zeebe.TopologyResponse.FromString(response).brokers]

        seeds = [broker.node.address]
        async with zt.open_cluster(opened.node, seeds=seeds, sealing="none") as membership:
            opened.membership = membership
            assert await shown() == []
            async with zt.open_cluster(broker.node, sealing="none"):
                while len(membership.members) < 2:
                    await membership._changed()
                assert await shown() == [0]
            while len(membership.members) > 1:
                await membership._changed()
            # The broker is still connected, but is no longer a member.
            assert await shown() == []
            opened.membership = None
            assert await shown() == [0]


async def test_a_crash_of_the_edges_node_ends_its_connections_to_the_brokers():
    async with roles.broker() as broker:
        JobBroker(broker.node)
        async with edge(broker.node.address) as (opened, client):
            poll = client.polling(20_000)
            await until(lambda: opened._jobs._queues)
            crash(opened.node)
            assert await in_thread(failing, poll) == grpc.StatusCode.UNAVAILABLE
            await until(lambda: not broker.node.peer_count)
