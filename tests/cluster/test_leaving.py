"""A leave ends when nobody is left to notify."""

from contextlib import AsyncExitStack

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.waiting import until


@pytest.mark.slow
@pytest.mark.parametrize("transport", ["udp", "tcp"])
async def test_members_that_leave_together_all_finish(transport):
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        nodes = [await enter(open_node(TrioBackend(), node_id=name)) for name in "abcde"]
        how = {"seeds": [nodes[0].address], "key": bytes(32), "transport": transport}
        members = [await enter(zt.open_cluster(node, **how)) for node in nodes]
        await until(lambda: all(len(member.members) == len(nodes) for member in members))
        async with trio.open_nursery() as tasks:
            for member in members:
                tasks.start_soon(member.leave)
        for member in members:
            with pytest.raises(zt.Closed):
                member.update_properties({})
