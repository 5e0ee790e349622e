"""What happens to a dialled connection at its maximum age, and to its other end."""

from functools import partial

import pytest

import ztransport as zt
from tests.support.backends import every_backend, open_node
from ztransport.certs import create_authority

AGED = zt.Limits(connection_age_max_ms=50)


@every_backend
async def test_a_handler_can_call_back_while_its_caller_replaces_the_connection(backend):
    replaced, numbers = backend.Event(), []

    async def work(message):
        await replaced.wait()
        await message.peer.send("progress", b"half")
        return await message.peer.request("question", b"")

    async def call():
        assert await peer.request("work", b"") == b"answer"

    async with open_node(backend) as server, open_node(backend, None, limits=AGED) as client:
        server.handle("work", work)
        server.handle("number", lambda message: numbers.append(int(message.payload)))
        client.handle("question", lambda _: b"answer")
        progress = client.subscribe("progress")
        peer = await client.connect(server.address)
        async with backend.tasks() as tasks:
            tasks.start(call)
            sent = 0
            while peer.statistics().redials < 2:  # The request does not hold these back.
                await peer.send("number", b"%d" % sent)
                sent += 1
                await backend.checkpoint()
            replaced.set()
        assert (await anext(progress)).payload == b"half"
    assert numbers == list(range(sent))


@every_backend
async def test_a_client_does_not_warn_when_its_server_replaces_the_connection(backend, caplog):
    async with open_node(backend, limits=AGED) as server, open_node(backend, None) as client:
        server.handle("echo", lambda message: message.payload)
        peer = await client.connect(server.address)
        while peer.statistics().redials < 3:
            await peer.request("echo", b"", timeout=None)
        assert not [message for message in caplog.messages if "and redials" in message]


@every_backend
async def test_a_call_that_outlasts_its_servers_retire_timeout_names_that_limit(backend):
    async def endless(_):
        await backend.Event().wait()

    limits = zt.Limits(connection_age_max_ms=50, retire_timeout_ms=50, linger_ms=60_000)
    async with open_node(backend, limits=limits) as server, open_node(backend, None) as client:
        server.handle("endless", endless)
        peer = await client.connect(server.address)
        with pytest.raises(zt.ShuttingDown, match=r"replacing the connection.*retire_timeout_ms"):
            await peer.request("endless", b"", timeout=None)


@every_backend
async def test_an_inbound_peer_that_shuts_down_refuses_new_work_at_once(backend):
    began = backend.Event()

    async def work(message):
        peer = message.peer
        began.set()
        with pytest.raises(zt.ShuttingDown):  # The sends wait for credit until GOAWAY.
            await peer.send_many("unread", [bytes(10_000)] * 10_000)
        for call in (peer.send, peer.request, peer.open_stream):
            with pytest.raises(zt.ShuttingDown):
                await call("s", b"")
        return b"done"

    async def call():
        assert await peer.request("work", b"") == b"done"

    async with open_node(backend) as server, open_node(backend, None) as client:
        server.handle("work", work)
        client.subscribe("unread", buffer_bytes_max=0)
        peer = await client.connect(server.address)
        async with backend.tasks() as tasks:
            tasks.start(call)
            await began.wait()
            assert await client.drain(60)


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe", "grpc"])
async def test_an_unpooled_peer_finishes_its_calls_and_ends_at_its_maximum_age(backend, protocol):
    refused = backend.Event()

    async def slow(_):
        await refused.wait()
        return b"done"

    async def call_until_refused():
        with pytest.raises(zt.ShuttingDown):  # noqa: PT012
            while True:
                await peer.request("a.B/Quick", b"")
        refused.set()

    async with (
        open_node(backend, protocols=("zt/1", "zeebe", "grpc")) as server,
        open_node(backend, None, limits=AGED) as client,
        backend.tasks() as tasks,
    ):
        server.handle("a.B/Slow", slow)
        server.handle("a.B/Quick", lambda _: b"")
        peer = await client.connect(server.address, pooled=False, protocol=protocol)
        running = peer._request("a.B/Slow", b"", None, None)
        tasks.start(call_until_refused)
        await running
        assert running.unwrap() == b"done"
        await peer.wait_closed()


@every_backend
async def test_a_groups_connection_is_replaced_without_a_failed_call(backend):
    async with open_node(backend) as server, open_node(backend, None, limits=AGED) as client:
        server.handle("s", lambda _: b"")
        async with zt.open_group(client, [server.address]) as group:
            while server.statistics().accepted < 4:
                await group.request("s", b"")
            assert group.statistics()[server.address].errors == 0


@every_backend
async def test_a_groups_connection_does_not_pass_to_another_node(backend):
    async with open_node(backend) as old, open_node(backend, None, limits=AGED) as client:
        peer = client._new_peer(old.address, False, "zt/1", None, "", renews=True)
        await peer._opening()
        old.stop_listening()
        async with open_node(backend, old.address, node_id="newcomer"):
            await peer.wait_closed()
        assert peer.node_id == old.node_id


@every_backend
def test_a_connection_ends_when_tls_refuses_its_successor(backend, tmp_path):
    old, new, trust = create_authority("old"), create_authority("new"), tmp_path / "trust.pem"
    leaf = old.issue(["127.0.0.1"])
    trust.write_bytes(old.certificate_pem)

    async def main():
        serving = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
        async with (
            open_node(backend, tls=serving) as server,
            open_node(backend, None, tls=zt.TLSConfig(trust=(trust,)), limits=AGED) as client,
        ):
            server.handle("s", lambda _: b"")
            peer = await client.connect(server.address)
            trust.write_bytes(new.certificate_pem)
            await client.reload_tls()
            while peer.is_up:
                await client.peers_changed()
            assert client.statistics().closed["untrusted_issuer"] >= 1
            trust.write_bytes(old.certificate_pem)
            await client.reload_tls()
            await peer.request("s", b"", timeout=None)

    backend.run(main)


@every_backend
async def test_a_listener_at_connections_max_admits_the_successor_of_a_connection(backend):
    limits = zt.Limits(connection_age_max_ms=200, connections_max=1)
    async with open_node(backend, limits=limits) as server, open_node(backend, None) as client:
        server.handle("s", lambda _: b"")
        server.handle_stream("s", lambda stream: stream.wait_draining())
        peer = await client.connect(server.address)
        request = partial(peer.request, "s", b"", timeout=None)
        async with peer.open_stream("s"):
            first = peer.local_address
            while peer.local_address == first:
                await request()


@every_backend
@pytest.mark.parametrize("protocol", ["zt/1", "zeebe"])
async def test_a_queued_request_may_be_as_large_as_its_receiver_allows(backend, protocol):
    small = zt.Limits(message_bytes_max=65_536)
    async with open_node(backend, None, limits=small) as client:
        async with open_node(backend, protocols=("zt/1", "zeebe")) as server:
            address = server.address
            peer = await client.connect(address, protocol=protocol)
        while peer.statistics().redials == 0:
            await backend.checkpoint()
        async with open_node(backend, address, protocols=("zt/1", "zeebe")) as server:
            server.handle("size", lambda message: b"%d" % len(message.payload))
            assert await peer.request("size", bytes(100_000)) == b"100000"
