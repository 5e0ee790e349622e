"""Replica nodes in the test's own event loop, and a load-balancing group that calls them."""

from contextlib import AsyncExitStack, asynccontextmanager

import ztransport as zt
from tests.support.backends import open_node
from tests.support.waiting import until


def named(node):
    """Make a node reply to the subject ``who`` with its id."""
    node.handle("who", lambda _: node.node_id.encode())
    return node


@asynccontextmanager
async def replicas(backend, names="abc", **settings):
    """Open a node for each name, and yield a group that is connected to all, then the nodes."""
    settings = {"drain_timeout": 0, **settings}
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = [named(await enter(open_node(backend, node_id=name, **settings))) for name in names]
        client = await enter(open_node(backend, None, node_id="client", drain_timeout=0))
        group = await enter(zt.open_group(client, [node.address for node in nodes]))
        await until(lambda: len(group.peers) == len(nodes))
        yield group, *nodes


async def responders(group, count=12, **options):
    """Send ``count`` requests through the group, and return the ids of the nodes that replied."""
    return {(await group.request("who", b"", **options)).decode() for _ in range(count)}


async def key_of(group, node):
    """Return a key that the group routes to this node."""
    for number in range(200):
        if await responders(group, 1, key=str(number)) == {node.node_id}:
            return str(number)
    raise AssertionError("the node owns no key")
