"""Tests of partitions.py, with all servers in one process. They need the package anyio."""

import os

import pytest
import trio
from partitions import BROKERS, open_broker, open_gateway, open_node, partition_of, tls

import ztransport as zt
from ztransport import certs
from ztransport.testing import crash

pytestmark = pytest.mark.anyio

QUICK = zt.ClusterSettings.native(
    probe_interval_ms=100,
    gossip_interval_ms=20,
    failure_timeout_ms=500,
)
HANG_SECONDS = 30
ORDER_FOR = {BROKERS[partition_of(order)]: order for order in (b"%d" % n for n in range(20))}


async def until(condition):
    with trio.fail_after(HANG_SECONDS):
        while not condition():  # noqa: ASYNC110
            await trio.sleep(0.01)


class System:
    """Runs each server in a task of its own, so that a test can stop any of them."""

    def __init__(self, nursery, client):
        self.nursery, self.client = nursery, client
        self.servers, self.scopes = {}, {}

    async def start(self, name):
        with trio.fail_after(HANG_SECONDS):
            await self.nursery.start(self.run, name)

    async def run(self, name, task_status):
        open_server = open_broker if name in BROKERS else open_gateway
        seeds = [server.node.address for server in self.servers.values()]
        try:
            with trio.CancelScope() as self.scopes[name]:
                async with open_server(name, "127.0.0.1:0", seeds, QUICK) as self.servers[name]:
                    task_status.started()
                    await trio.sleep_forever()
        except* zt.Closed:
            pass  # The test has crashed its node.
        del self.servers[name]

    async def stop(self, name):
        self.scopes[name].cancel()
        await until(lambda: name not in self.servers)

    async def led_by(self, *names):
        groups = self.servers["gate"].leaders
        await until(lambda: [list(group.peers) for group in groups] == [[one] for one in names])

    async def call(self, name, subject, order=b"", timeout=HANG_SECONDS):
        peer = await self.client.connect(self.servers[name].node.address)
        return await peer.request(subject, order, timeout=timeout)

    async def keep_busy(self, name):
        """Start a call that holds up a server's drain. Return its reply, which ends it."""
        replies = []
        self.servers[name].node.handle("slow", lambda message: replies.append(message.defer()))
        self.nursery.start_soon(self.call, name, "slow")
        await until(lambda: replies)
        return replies[0]


@pytest.fixture
def anyio_backend():
    return "trio"


@pytest.fixture(autouse=True)
def keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "cluster.key").write_bytes(os.urandom(32))
    (pki := tmp_path / "pki").mkdir()
    authority = certs.create_authority("orders")
    authority.write(pki)
    for name in [*BROKERS, "gate", "shop"]:
        authority.issue([f"{name}.example", "127.0.0.1"]).write(pki, name)


@pytest.fixture
async def system():
    async with open_node("shop") as client, trio.open_nursery() as nursery:
        system = System(nursery, client)
        for name in [*BROKERS, "gate"]:
            await system.start(name)
        await system.led_by("ada", "bob", "cy")
        yield system
        nursery.cancel_scope.cancel()


async def test_only_the_leader_of_its_partition_takes_an_order(system):
    for name in BROKERS:
        assert await system.call("gate", "put", ORDER_FOR[name]) == name.encode()
    with pytest.raises(zt.Rejected, match="not the leader"):
        await system.call("ada", "put", ORDER_FOR["bob"])


async def test_a_client_cannot_act_as_a_broker(system):
    with pytest.raises(zt.NotAuthorized):
        await system.call("ada", "append", b"forged")
    async with zt.open_node(None, cluster="orders", node_id="bob", tls=tls("shop")) as impostor:
        with pytest.raises(zt.IdentityNotAllowed):
            await impostor.connect(system.servers["ada"].node.address)


async def test_a_crashed_leader_is_replaced(system):
    crash(system.servers["bob"].node)
    assert await system.call("gate", "put", ORDER_FOR["bob"]) == b"cy"


async def test_a_restarted_broker_catches_up_although_another_has_just_crashed(system):
    await system.stop("bob")
    await system.call("gate", "put", b"tea")
    crash(system.servers["cy"].node)
    await system.start("bob")
    assert system.servers["bob"].orders == {b"tea"}
    await system.led_by("ada", "bob", "ada")


async def test_a_stopping_leader_is_replaced_while_it_drains(system):
    reply = await system.keep_busy("bob")
    system.scopes["bob"].cancel()
    await system.led_by("ada", "cy", "cy")
    assert "bob" in system.servers
    reply.send(b"")


async def test_a_stopping_gateway_follows_the_leaders_while_it_drains(system):
    reply = await system.keep_busy("gate")
    system.scopes["gate"].cancel()
    crash(system.servers["bob"].node)
    await system.led_by("ada", "cy", "cy")
    reply.send(b"")


async def test_a_lone_broker_leads_everything_and_confirms_nothing(system):
    """Ada cannot tell these crashes from a split network, in which the others carry on."""
    crash(system.servers["bob"].node)
    crash(system.servers["cy"].node)
    await system.led_by("ada", "ada", "ada")
    with pytest.raises(zt.DeadlineExceeded):
        await system.call("gate", "put", b"tea", timeout=0.5)
