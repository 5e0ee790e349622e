"""A request keeps the deadline that its Trio cancel scope had when it began."""

import pytest
import trio

import ztransport as zt
from tests.support.backends import TrioBackend, open_node


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(
    ("scope_seconds", "timeout", "remedy"),
    [(0.02, 30, "cancel scope"), (0.02, None, "cancel scope"), (30, 0.02, "longer timeout")],
)
def test_a_timeouts_remedy_names_the_limit_that_applied(scope_seconds, timeout, remedy, is_batch):
    class Extend(trio.abc.Instrument):
        def after_task_step(self, _task):
            scope.deadline += 100

    async def request(peer):
        trio.lowlevel.add_instrument(Extend())
        scope.deadline = trio.current_time() + scope_seconds
        if is_batch:
            raise (await peer.request_many("held", [b""], timeout=timeout))[0]
        await peer.request("held", b"", timeout=timeout)

    async def main():
        async with open_node(TrioBackend()) as node:
            node.handle("held", lambda _: TrioBackend().sleep_forever())
            peer = await node.connect(node.address)
            with scope, pytest.raises(zt.DeadlineExceeded, match=remedy):
                await request(peer)
            assert not scope.cancelled_caught

    scope = trio.CancelScope()
    trio.run(main)
