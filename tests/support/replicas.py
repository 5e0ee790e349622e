"""Replicas in the test's own loop, and a group that calls them."""

from contextlib import AsyncExitStack, asynccontextmanager

import ztransport as zt
from tests.support.backends import open_node
from ztransport._backends.base import running


def named(node):
    """Let a node reply to ``who`` with its name."""
    node.handle("who", lambda _: node.node_id.encode())
    return node


@asynccontextmanager
async def replicas(face, names="abc", **settings):
    """Yield a group and its nodes."""
    settings = {"drain_timeout": 0, **settings}
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = [named(await enter(open_node(face, node_id=name, **settings))) for name in names]
        client = await enter(open_node(face, None, node_id="client", drain_timeout=0))
        group = await enter(zt.open_group(client, [node.address for node in nodes]))
        await until(lambda: len(group.peers) == len(nodes))
        yield group, *nodes


async def until(condition):
    """Poll for a state that has no event. The test's own time limit bounds this."""
    while not condition():
        await running().sleep(0.002)


async def who(group, count=12, **options):
    """Return the names of the nodes that reply to so many requests."""
    return {(await group.request("who", b"", **options)).decode() for _ in range(count)}


async def key_of(group, node):
    """Return a key that a node owns."""
    for number in range(200):
        if await who(group, 1, key=str(number)) == {node.node_id}:
            return str(number)
    raise AssertionError("the node owns no key")
