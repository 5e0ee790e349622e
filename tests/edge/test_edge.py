"""The edge: calls of Zeebe's clients, workers that wait, and brokers that come and go."""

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
from tests.support.edges import JobBroker, ZeebeClient, cluster, edge, failing, in_thread, jobs_of
from ztransport.broker import open_broker
from ztransport.edge import Call, Caller, Proceed, zeebe
from ztransport.edge import jobs as jobs_of_edge
from ztransport.grpc import Status

Code = grpc.StatusCode


async def test_a_process_runs_from_its_deployment_to_its_last_job() -> None:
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


async def test_polls_end_when_their_time_is_over() -> None:
    async with cluster() as (_, __, client):
        assert await in_thread(jobs_of, client.polling(-1)) == []
        assert await in_thread(jobs_of, client.polling(1)) == []
        code = await in_thread(failing, client.polling(-1, most=0))
        assert code is Code.INVALID_ARGUMENT


async def test_each_of_many_jobs_goes_to_one_of_many_workers() -> None:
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


async def test_thousands_of_waiting_workers_stop_nobody() -> None:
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


async def test_a_job_on_its_way_to_a_worker_that_went_goes_to_the_next() -> None:
    async with roles.broker() as node:
        jobs = JobBroker(node.node)
        asked, answered = trio.Event(), trio.Event()

        async def activate(message: zt.Message) -> bytes:
            answer: bytes = jobs.ActivateJobs(message)
            if zeebe.ActivateJobsResponse.FromString(answer).jobs and not asked.is_set():
                asked.set()
                await answered.wait()
            return answer

        node.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        async with edge(node.node.address) as (_, client):
            jobs.offer(zeebe.ActivatedJob(key=(1 << 51) + 1, type="pay", retries=3), 0)
            gone = client.polling(30_000)
            await asked.wait()
            gone.cancel()
            with pytest.raises(grpc.RpcError):
                await in_thread(jobs_of, gone)
            answered.set()
            [job] = await in_thread(jobs_of, client.polling(10_000))
            assert (job.key, job.retries) == ((1 << 51) + 1, 3)


@asynccontextmanager
async def half_frozen() -> AsyncIterator[tuple[list[trio.Event], list[Any], ZeebeClient]]:
    """Two brokers of which the first does not answer: its calls, both of them, and a client."""
    async with roles.broker() as one, roles.broker(node_id="broker-2") as other:
        brokers, asked = [JobBroker(one.node), JobBroker(other.node, 2)], [trio.Event()]
        thawed = trio.Event()

        async def freeze(_: zt.Message) -> bytes:
            asked[-1].set()
            asked.append(trio.Event())
            await thawed.wait()
            return b""

        one.node.handle(f"{zeebe.SERVICE}/ActivateJobs", freeze)
        async with edge(one.node.address, other.node.address, partitions=2) as (_, client):
            yield asked, brokers, client
            thawed.set()


async def test_a_broker_that_does_not_answer_keeps_one_worker_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(jobs_of_edge, "ASK_SECONDS", 60.0)
    async with half_frozen() as (asked, brokers, client):
        stuck = client.polling(30_000)
        await asked[0].wait()
        others = [client.polling(15_000) for _ in range(5)]
        for key in range(1, 6):
            for number, broker in enumerate(brokers, 1):
                job = zeebe.ActivatedJob(key=(number << 51) + key, type="pay", retries=3)
                broker.offer(job, 0)
        for poll in others:
            assert len(await in_thread(jobs_of, poll)) == 1
        assert len(asked) == 2, "others were sent to the broker that does not answer"
        stuck.cancel()


async def test_a_lone_worker_finds_the_broker_that_answers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if it never waits for as long as a broker may take."""
    monkeypatch.setattr(jobs_of_edge, "ASK_SECONDS", 0.5)
    async with half_frozen() as (_, brokers, client):
        brokers[1].offer(zeebe.ActivatedJob(key=(2 << 51) + 1, type="pay", retries=3), 0)
        polls = [await in_thread(jobs_of, client.polling(200)) for _ in range(9)]
        assert sum(map(len, polls)) == 1


async def test_a_message_that_is_published_again_meets_the_first_one() -> None:
    """Its partition must not change, or a process starts twice. It may have no correlation key."""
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


async def test_jobs_that_do_not_fit_into_one_answer_come_with_the_next() -> None:
    async with cluster() as (broker, _, client):
        for key in range(1, 7):
            job = zeebe.ActivatedJob(key=(1 << 51) + key, type="pay", variables="x" * 900_000)
            broker.offer(job, 0)
        for _ in range(2):
            assert len(await in_thread(jobs_of, client.polling(10_000, most=10))) == 3


async def test_nonsense_from_a_broker_ends_the_call_and_not_the_edge() -> None:
    async with roles.broker() as broker:
        answer = zeebe.ActivateJobsResponse(jobs=[b"\xff"]).SerializeToString()
        broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", lambda _: answer)
        async with edge(broker.node.address) as (_, client):
            for wait_ms in (10_000, -1):
                assert await in_thread(failing, client.polling(wait_ms)) is Code.INTERNAL
            await in_thread(client.ask, "Topology")


async def test_a_node_that_asks_for_jobs_without_a_stream_is_refused() -> None:
    async with cluster() as (_, opened, __), roles.client(opened.node.address) as peer:
        for name in ("ActivateJobs", "StreamActivatedJobs"):
            with pytest.raises(zt.Rejected, match="answers on a stream") as raised:
                await peer.request(f"{zeebe.SERVICE}/{name}", b"", timeout=10)
            assert raised.value.code == Status.UNIMPLEMENTED


async def test_brokers_hear_who_asks_for_jobs() -> None:
    """A broker may have jobs for one caller and none for another, who waits for the same type."""

    async def identify(call: Call, proceed: Proceed) -> bytes:
        call.caller = Caller(call.metadata["name"].decode(), "client", "token")
        return await proceed(call)

    async with roles.broker() as broker:

        def activate(message: zt.Message) -> bytes:
            job = zeebe.ActivatedJob(key=(1 << 51) + 1, type="pay").SerializeToString()
            jobs = [job] if message.metadata["caller"] == b"ada" else []
            answer: bytes = zeebe.ActivateJobsResponse(jobs=jobs).SerializeToString()
            return answer

        broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        async with edge(broker.node.address, authentication=identify) as (_, client):
            waiting = client.polling(30_000, caller="bob")
            assert len(await in_thread(jobs_of, client.polling(10_000, caller="ada"))) == 1
            waiting.cancel()


async def test_an_edge_that_stops_ends_polls_and_has_streams_opened_again() -> None:
    ended: dict[str, grpc.StatusCode] = {}
    begun = {"ActivateJobs": trio.Event(), "StreamActivatedJobs": trio.Event()}

    async def note(call: Call, proceed: Proceed) -> bytes:
        begun[call.name].set()
        return await proceed(call)

    async def end(name: str, call: Any) -> None:
        ended[name] = await in_thread(failing, call)

    async with trio.open_nursery() as nursery, cluster(interceptors=[note]) as (_, opened, __):
        # That of `cluster` is closed with the edge, which would end the calls as well.
        client = ZeebeClient(opened.node.address)
        nursery.start_soon(end, "poll", client.polling(30_000))
        nursery.start_soon(end, "stream", client.streaming())
        for event in begun.values():
            await event.wait()
    client.channel.close()
    assert ended == {"poll": Code.OK, "stream": Code.UNAVAILABLE}


async def test_a_broker_that_is_away_is_told_from_one_that_went_during_the_call() -> None:
    async with edge("127.0.0.1:9") as (_, client):
        code, text = await in_thread(client.refused, "CreateProcessInstance")
        assert code is Code.UNAVAILABLE, text
        # With ABORTED, workers of pyzeebe would end for good.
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


async def test_workers_wait_for_a_broker_that_is_not_there_yet() -> None:
    """Meanwhile they cost nothing: the edge asks for them again when the broker is there."""
    settings: dict[str, Any] = {"cluster": roles.CLUSTER, "node_id": "broker", "tls": None}
    async with open_broker(roles.LOOPBACK, **settings) as first:
        address = first.node.address or ""
    async with edge(address) as (opened, client):
        polls = [client.polling(20_000, job_type=f"{number}") for number in range(300)]
        while len(opened._jobs._queues) < len(polls):
            await trio.testing.wait_all_tasks_blocked()
        assert len(opened._jobs._tasks.child_tasks) <= 1
        async with open_broker(address, **settings) as broker:
            jobs = JobBroker(broker.node)
            for number in range(len(polls)):
                job = zeebe.ActivatedJob(key=(1 << 51) + number, type=f"{number}", retries=3)
                jobs.offer(job, 0)
            for poll in polls:
                assert len(await in_thread(jobs_of, poll)) == 1


async def test_a_poll_whose_time_is_over_asks_no_other_broker() -> None:
    """News that came during each answer kept a poll asking for ever."""
    asked = []
    async with (
        roles.broker() as one,
        roles.broker(node_id="broker-2") as other,
        edge(one.node.address, other.node.address) as (opened, client),
    ):

        def activate(message: zt.Message) -> bytes:
            asked.append(message.subject)
            for wait in opened._jobs._waits:
                wait.cancel()
            return b""

        for broker in (one, other):
            broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        assert await in_thread(jobs_of, client.polling(15_000)) == []
    assert len(asked) == 1


async def test_an_edge_ends_while_a_broker_does_not_answer(
    caplog: pytest.LogCaptureFixture,
) -> None:
    asked = trio.Event()

    async def activate(_: zt.Message) -> None:
        asked.set()
        await trio.sleep_forever()

    async with roles.broker(drain_timeout=0) as broker:
        broker.node.handle(f"{zeebe.SERVICE}/ActivateJobs", activate)
        async with edge(broker.node.address, drain_timeout=0) as (_, client):
            poll = client.polling(15_000)
            await asked.wait()
        await in_thread(failing, poll)
        await trio.testing.wait_all_tasks_blocked()
    assert "Traceback" not in caplog.text


async def test_interceptors_see_calls_in_order_and_may_answer() -> None:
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


async def test_other_services_are_passed_on_and_callers_cannot_be_forged() -> None:
    async with roles.broker() as broker:

        def place(message: zt.Message) -> bytes:
            pairs = [pair for pair in message.metadata.items() if pair[0] != "user-agent"]
            return repr(sorted(pairs)).encode() + message.payload

        broker.node.handle("shop.Orders/Place", place)
        async with edge(broker.node.address) as (_, client):
            headers = (("tenant", "a"), ("caller", "admin"))
            answer = await in_thread(
                lambda: client.call("shop.Orders/Place", b"!", metadata=headers)
            )
            assert answer == b"[('tenant', b'a')]!"


async def test_the_topology_is_that_of_the_membership() -> None:
    async with roles.broker() as broker, edge(broker.node.address) as (opened, client):

        async def shown() -> list[int]:
            answer = await in_thread(client.ask, "Topology")
            return [found.nodeId for found in zeebe.TopologyResponse.FromString(answer).brokers]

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
            # It is connected still, but no member any more.
            assert await shown() == []
            opened.membership = None
            assert await shown() == [0]
