"""The edge gives a call without a deadline the time that its request asks for."""

import pytest
import trio

from tests.support import roles
from tests.support.edges import edge, in_thread
from ztransport.edge import zeebe


@pytest.mark.parametrize("days", [30, 10**11])
async def test_a_request_timeout_of_any_length_is_kept(days):
    method, left = f"{zeebe.SERVICE}/CreateProcessInstanceWithResult", []
    request = zeebe.class_of("CreateProcessInstanceWithResultRequest")(
        requestTimeout=days * 86_400_000
    )
    async with roles.broker() as broker, edge(broker.node.address) as (_, client):
        broker.node.handle(
            method, lambda call: left.append(call.deadline and call.deadline - trio.current_time())
        )
        await in_thread(client.channel.unary_unary(f"/{method}"), request.SerializeToString())
    assert left == [pytest.approx(days * 86_400 + 60, abs=30) if days == 30 else None]
