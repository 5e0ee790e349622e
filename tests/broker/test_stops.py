"""With empty queues, a graceful stop ends because its work is done, and never at a timeout."""

import sys

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.waiting import until
from ztransport._core.shutdown import Shutdown
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

DRAIN = {"drain_timeout": 20}
SETTINGS = {"cluster": roles.CLUSTER, "node_id": "client", "tls": None}


@pytest.fixture
def timeouts(monkeypatch):
    """Return a function that names the drains and other waits of a stop that have timed out."""
    nodes, scopes = [], []
    wait_drained, move_on_after = Shutdown.wait_drained, trio.move_on_after

    async def drain(self, node, timeout, **options):
        if not (has_ended := await wait_drained(self, node, timeout, **options)):
            nodes.append(node.node_id)
        return has_ended

    def limit(seconds, **options):
        scope, function = move_on_after(seconds, **options), sys._getframe(1).f_code.co_name
        if function in {"drain", "_finish_requests", "_forward_rest"}:
            scopes.append((function, scope))
        return scope

    monkeypatch.setattr(Shutdown, "wait_drained", drain)
    monkeypatch.setattr(trio, "move_on_after", limit)
    for name in ("OPEN_TIMEOUT_SECONDS", "_FINISH_SECONDS_MAX"):
        monkeypatch.setattr(f"ztransport.gateway._server.{name}", 3_600)
    return lambda: nodes + [function for function, scope in scopes if scope.cancelled_caught]


@pytest.mark.parametrize("partition", [0, "all"])
@pytest.mark.parametrize("state", ["waiting", "busy elsewhere", "not reading yet"])
@pytest.mark.parametrize(
    "order",
    [
        "broker client",
        "client broker",
        "broker gateway client",
        "broker client gateway",
        "gateway client broker",
        "client gateway broker",
    ],
)
async def test_a_stop_with_empty_queues_waits_for_no_timeout(order, state, partition, timeouts):
    async def client(address, task_status):
        async with (
            zt.open_node(None, **SETTINGS, **DRAIN) as node,
            subscribe(peer := await node.connect(address), "jobs", partition=partition) as jobs,
        ):
            if state != "not reading yet":
                await publish(peer, "jobs", b"")
                await anext(jobs)
                jobs.acknowledge()
                await until(lambda: not any(map(len, topics)))
            task_status.started()
            if state == "waiting":
                await anext(jobs)
            await trio.sleep_forever()

    async def server(opening, task_status):
        async with opening as opened:
            task_status.started(opened.node.address)
            await stopping[opened.node.node_id].wait()

    topics = Topics(None, partitions=2, queue_messages_max=9)
    stopping = {"broker": trio.Event(), "gateway": trio.Event()}
    async with trio.open_nursery() as servers, trio.open_nursery() as clients:
        address = await servers.start(server, roles.broker(topics, **DRAIN))
        if "gateway" in order:
            address = await servers.start(server, roles.gateway(address, partitions=2, **DRAIN))
        await clients.start(client, address)
        for role in order.split():
            left = len(servers.child_tasks | clients.child_tasks) - 1
            (clients.cancel_scope.cancel if role == "client" else stopping[role].set)()
            with trio.CancelScope(shield=True):
                await until(lambda n=left: len(servers.child_tasks | clients.child_tasks) == n)
    assert timeouts() == []
