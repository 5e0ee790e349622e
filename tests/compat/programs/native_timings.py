"""Members change one timing of the native protocol, and gossip's connections are no peers."""

import os

import trio
import ztransport as zt

KEY, QUICK = os.urandom(32), zt.ClusterSettings.native(probe_interval_ms=200)
assert QUICK.probe_interval_ms == 200


async def main():
    async with (
        zt.open_node("127.0.0.1:0", cluster="farm", node_id="barn", tls=None) as barn,
        zt.open_node("127.0.0.1:0", cluster="farm", node_id="silo", tls=None) as silo,
        zt.open_cluster(barn, key=KEY, settings=QUICK),
        zt.open_cluster(silo, key=KEY, settings=QUICK, seeds=[barn.address]) as cluster,
    ):
        with trio.fail_after(60):
            while "barn" not in {member.name for member in cluster.members}:
                await trio.sleep(0.05)
        assert not barn.peers and not silo.peers, (barn.peers, silo.peers)


trio.run(main)
