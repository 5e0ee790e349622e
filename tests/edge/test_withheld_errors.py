"""What an edge's errors keep from its clients: addresses, and the failures of nested calls."""

import trio

import ztransport as zt
from tests.support import edges, roles, upstreams
from tests.support.audit import folder, key, lines_of, opened
from tests.support.edges import in_thread
from tests.support.upstreams import upstream
from tests.support.waiting import until
from ztransport.edge import zeebe

__all__ = ["folder", "key", "upstream"]


async def test_only_the_audit_log_names_an_upstream_that_is_down(upstream, folder):
    async with opened(folder) as log, upstreams.edge(upstream.address, audit=log) as (edge, client):
        await in_thread(upstream.stop)
        await until(lambda: "down" in edge.upstreams()[0])
        _, text = await in_thread(client.refused, "Topology")
    assert text == "no upstream is available: see the edge's log"
    assert upstream.address in lines_of(folder)[-1]["reason"]


async def test_no_error_names_a_broker_that_has_crashed(folder):
    async def run_broker(task_status):
        async with roles.broker(drain_timeout=0) as broker:
            broker.node.handle("a.B/Crash", crash)
            task_status.started(broker.node.address)
            await crashed.wait()

    async def crash(message):
        crashed.set()
        message.peer._close()

    def poll():
        (call := client.polling(-1)).exception()
        return call.code(), call.details()

    crashed, job = trio.Event(), zeebe.CompleteJobRequest(jobKey=(1 << 51) + 1)
    async with trio.open_nursery() as tasks, opened(folder) as log:
        address = await tasks.start(run_broker)
        async with edges.edge(address, audit=log) as (edge, client):
            errors = [await in_thread(client.refusal, "a.B/Crash")]
            await until(lambda: edge.brokers.away)
            errors.append(await in_thread(client.refusal, "a.B/Crash"))
            errors.append(await in_thread(client.refused, "CompleteJob", job))
            errors.append(await in_thread(poll))
    assert all("broker is unreachable" in text and address not in text for _, text in errors)
    assert address in lines_of(folder)[-1]["reason"]


async def test_an_error_of_an_interceptors_own_call_is_unknown(upstream, folder):
    def refuse(_):
        raise zt.Rejected(14, "secret")

    async def ask(call, proceed):
        await policy.request("policy", b"")

    async with roles.broker() as broker, roles.client(broker.node.address) as policy:
        broker.node.handle("policy", refuse)
        async with (
            opened(folder) as log,
            upstreams.edge(upstream.address, audit=log, interceptors=[ask]) as (_, client),
        ):
            _, text = await in_thread(client.refused, "Topology")
    assert ("secret" in text, lines_of(folder)[-1]["status"]) == (False, "UNKNOWN")
