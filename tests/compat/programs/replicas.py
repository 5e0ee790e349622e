"""A group of three replicas, with keys, a quorum, and one that leaves; async and blocking."""

import asyncio

import ztransport as zt
import ztransport.sync


def blocking_client(addresses):
    with (
        ztransport.sync.open_node(None, cluster="kv", node_id="script", tls=None) as node,
        ztransport.sync.open_group(node, addresses) as group,
    ):
        return set(group.request_all("name", b"", timeout=60).values())


def refuse(message):
    raise zt.Rejected(7, "out of stock")


async def main():
    replicas = {}
    for name in b"a", b"b", b"c":
        replicas[name] = node = await zt.open_node(
            "127.0.0.1:0", cluster="kv", node_id=name.decode(), tls=None
        )
        node.handle("name", lambda message, name=name: name)
        node.handle("refuse", refuse)
    addresses = [str(node.address) for node in replicas.values()]
    async with (
        zt.open_node(None, cluster="kv", node_id="client", tls=None) as node,
        zt.open_group(node, addresses) as group,
    ):
        assert await group.request_all("name", b"", timeout=60) == dict(zip(addresses, replicas))
        assert set(group.peers) == set(addresses)
        assert {await group.request("name", b"", timeout=60) for _ in range(30)} == set(replicas)
        (owner,) = {
            await group.request("name", b"", key=b"customer-7", timeout=60) for _ in range(10)
        }
        results = await group.request_all("name", b"", quorum=2, timeout=60)
        assert sum(isinstance(result, bytes) for result in results.values()) >= 2
        try:
            await group.request("refuse", b"", idempotent=True, timeout=60)
            raise AssertionError("a rejection is lost")
        except zt.Rejected as error:
            assert error.code == 7
        assert await asyncio.to_thread(blocking_client, addresses) == set(replicas)

        await replicas.pop(owner).aclose()
        assert await group.request("name", b"", key=b"customer-7", timeout=60) in replicas
    for node in replicas.values():
        await node.aclose()


asyncio.run(main())
