"""A peer's TLS session is read once for each connection, and is never that of an earlier one."""

import pytest

import ztransport as zt
from tests.support.backends import every_backend, open_node
from tests.support.waiting import until


class Holder:
    """The certificate of one node, which names ``NAME.test``."""

    def __init__(self, authority, name):
        self.authority = authority
        self.renew(name)

    def renew(self, name):
        self.leaf = self.authority.issue([f"{name}.test", "127.0.0.1"])

    def tls(self, **choices):
        return zt.TLSConfig(
            certificate_chain=lambda: self.leaf.chain_pem,
            private_key=lambda: self.leaf.key_pem,
            trust=(self.authority.certificate_pem,),
            **choices,
        )


def name_of(peer):
    return peer.identity.dns[0].removesuffix(".test")


@every_backend
async def test_a_connections_session_is_built_once(backend, authority):
    tls, seen = Holder(authority, "shop").tls(client_auth="required"), []
    async with open_node(backend, tls=tls) as server, open_node(backend, None, tls=tls) as client:
        server.handle("who", lambda message: seen.append(message.peer.identity))
        peer = await client.connect(server.address)
        await peer.request_many("who", [b"", b""])
        assert seen[0] is seen[1]
        assert seen[0].dns == ("shop.test",)
        assert peer.tls is peer.tls


@every_backend
async def test_a_peer_that_reconnects_has_the_identity_of_its_new_server(backend, authority):
    holder = Holder(authority, "old")
    async with open_node(backend, None, tls=Holder(authority, "client").tls()) as client:
        async with open_node(backend, tls=holder.tls()) as server:
            peer = await client.connect(address := server.address)
            assert name_of(peer) == "old"
            certificate = peer.tls.certificate
        await until(lambda: not peer.is_up)
        assert name_of(peer) == "old"
        holder.renew("new")
        async with open_node(backend, address, tls=holder.tls()):
            await until(lambda: peer.is_up)
            assert name_of(peer) == "new"
            assert peer.tls.certificate != certificate


@every_backend
async def test_a_reload_changes_no_identity_before_the_next_connection(backend, authority):
    serving, calling = Holder(authority, "old"), Holder(authority, "ada")
    async with (
        open_node(backend, tls=serving.tls(client_auth="required")) as server,
        open_node(backend, None, tls=calling.tls()) as client,
    ):
        server.handle("who", lambda message: name_of(message.peer).encode())
        peer = await client.connect(server.address)
        assert (name_of(peer), await peer.request("who", b"")) == ("old", b"ada")
        serving.renew("new")
        calling.renew("bob")
        await server.reload_tls()
        await client.reload_tls()
        assert (name_of(peer), await peer.request("who", b"")) == ("old", b"ada")
        first = peer.local_address
        await server.peers[0].aclose()
        await until(lambda: peer.is_up and peer.local_address != first)
        assert (name_of(peer), await peer.request("who", b"")) == ("new", b"bob")


@pytest.mark.slow
@every_backend
async def test_a_connection_that_is_renewed_for_its_age_shows_the_new_names(backend, authority):
    serving, calling = Holder(authority, "old"), Holder(authority, "ada")
    limits = zt.Limits(connection_age_max_ms=1_000)
    async with (
        open_node(backend, tls=serving.tls(client_auth="required")) as server,
        open_node(backend, None, tls=calling.tls(), limits=limits) as client,
    ):
        server.handle("who", lambda message: name_of(message.peer).encode())
        peer = await client.connect(server.address)
        assert (name_of(peer), await peer.request("who", b"")) == ("old", b"ada")
        serving.renew("new")
        calling.renew("bob")
        await server.reload_tls()
        await client.reload_tls()
        before = peer.local_address
        await until(lambda: peer.local_address != before)
        assert (name_of(peer), await peer.request("who", b"")) == ("new", b"bob")
