"""A node reconnects to a former cluster member only while the program holds a `Peer` for it."""

import weakref

import pytest

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.waiting import until

KEY = bytes(32)
QUICK = zt.Limits(redial_base_ms=1, redial_cap_ms=5)


@pytest.mark.parametrize("is_member", [True, False])
async def test_reconnecting_to_a_former_member_stops_once_the_program_drops_its_peer(is_member):
    async def several_redials():
        redials = kept().statistics().redials
        await until(lambda: kept().statistics().redials > redials + 3)

    async with (
        open_node(TrioBackend(), node_id="caller", limits=QUICK) as node,
        zt.open_cluster(node, key=KEY) as cluster,
    ):
        async with open_node(TrioBackend(), node_id="worker") as worker:
            peer = await node.connect(worker.address)
            kept = weakref.ref(peer)
            if is_member:
                async with zt.open_cluster(worker, seeds=[node.address], key=KEY):
                    await until(lambda: len(cluster.members) == 2)
                await until(lambda: len(cluster.members) == 1)
        await several_redials()
        del peer
        if is_member:
            await until(lambda: kept() is None)
            with pytest.raises(zt.ConnectFailed):
                await node.connect(worker.address)
        else:
            await several_redials()
