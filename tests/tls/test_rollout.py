"""A cluster moves from plaintext to TLS and back, one node at a time, without a failed call."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import ztransport
from tests.support.backends import Backend, every_backend, open_node
from tests.support.waiting import until
from ztransport.certs import Authority

NAMES = ["127.0.0.1", "localhost"]
PLAINTEXT = {"accept": "plaintext", "dial": "plaintext"}
STEPS = [
    {"accept": "permissive", "dial": "plaintext"},
    {"accept": "permissive", "dial": "tls"},
    {"accept": "tls", "dial": "tls"},
]


@pytest.fixture
def tls(authority: Authority) -> ztransport.TLSConfig:
    leaf = authority.issue(NAMES)
    return ztransport.TLSConfig(
        certificate_chain=leaf.chain_pem, private_key=leaf.key_pem, client_auth="optional"
    )


class Member:
    """A restartable echo node of a full mesh. Each run of the node has its own task."""

    def __init__(
        self, backend: Backend, name: str, folder: Path, tls: ztransport.TLSConfig
    ) -> None:
        self.backend, self.name, self.tls = backend, name, tls
        self.address = f"unix:{folder / name}"
        self.node: Any = None
        self._end, self._ended = backend.Event(), backend.Event()
        self._ended.set()

    async def restart(self, tasks: Any, modes: dict[str, str]) -> None:
        await self.stop()
        self._end, self._ended, begun = (self.backend.Event() for _ in range(3))
        tasks.start(lambda: self._run(modes, begun))
        await begun.wait()

    async def _run(self, modes: dict[str, str], begun: Any) -> None:
        settings = {"node_id": self.name, "tls": self.tls, **modes}
        async with open_node(self.backend, self.address, **settings) as self.node:
            self.node.handle("echo", lambda message: message.payload)
            begun.set()
            await self._end.wait()
        self._ended.set()

    async def stop(self) -> None:
        self._end.set()
        await self._ended.wait()

    async def call_all(self, others: list[Member], word: bytes) -> None:
        for other in others:
            peer = await self.node.connect(other.address)
            assert await peer.request("echo", word) == word

    @property
    def plaintext_connections(self) -> dict[str, int]:
        return dict(self.node.statistics().plaintext_connections)


async def rolling_restart(
    backend: Backend, node_tasks: Any, mesh: list[Member], modes: dict[str, str]
) -> int:
    """Restart each member with the TLS ``modes`` while the others keep calling; count the calls."""
    calls = 0
    for member in mesh:
        others = [other for other in mesh if other is not member]
        restarted = backend.Event()

        async def traffic(caller: Member, done: Any = restarted) -> None:
            nonlocal calls
            while not done.is_set():
                await caller.call_all([peer for peer in mesh if peer is not caller], b"x")
                calls += 1
                await backend.checkpoint()

        async with backend.tasks() as tasks:
            for other in others:
                tasks.start(partial(traffic, other))
            await member.restart(node_tasks, modes)
            restarted.set()
        await member.call_all(others, b"back")
    return calls


@pytest.mark.slow
@every_backend
async def test_a_mesh_rolls_from_plaintext_to_tls_and_back_without_a_failed_call(
    backend: Backend, tls: ztransport.TLSConfig, tmp_path: Path
) -> None:
    mesh = [Member(backend, name, tmp_path, tls) for name in ("a", "b", "c")]
    async with backend.tasks() as node_tasks:
        for member in mesh:
            await member.restart(node_tasks, PLAINTEXT)
        for member in mesh:
            await member.call_all([other for other in mesh if other is not member], b"x")
        assert mesh[0].plaintext_connections == {"b": 2, "c": 2}
        for modes in (*STEPS, *STEPS[-2::-1], PLAINTEXT):
            assert await rolling_restart(backend, node_tasks, mesh, modes) > 0
            if modes["dial"] == "tls":
                assert [member.plaintext_connections for member in mesh] == [{}, {}, {}]
            else:
                assert all(member.plaintext_connections for member in mesh)
        for member in mesh:
            await member.stop()


@every_backend
async def test_a_permissive_listener_accepts_tls_and_plaintext_and_counts_plaintext_connections(
    backend: Backend, tls: ztransport.TLSConfig
) -> None:
    async with (
        open_node(backend, tls=tls, accept="permissive", protocols=("zt/1", "zeebe")) as server,
        open_node(backend, None, node_id="old") as old,
        open_node(backend, None, node_id="new", tls=tls) as new,
    ):
        server.handle("echo", lambda message: message.payload)
        for node, protocol in [(old, "zt/1"), (new, "zt/1"), (old, "zeebe"), (new, "zeebe")]:
            peer = await node.connect(server.address, protocol=protocol)
            assert await peer.request("echo", b"x") == b"x"
            assert (peer.tls is None) == (node is old)
        plaintext_connections = server.statistics().plaintext_connections
        assert plaintext_connections.pop("old") == 1
        assert [(name.split(":")[0], count) for name, count in plaintext_connections.items()] == [
            ("127.0.0.1", 1)
        ]
        assert new.statistics().plaintext_connections == {}


@every_backend
async def test_a_tls_dialer_never_falls_back_to_plaintext(
    backend: Backend, tls: ztransport.TLSConfig
) -> None:
    async with (
        open_node(backend, tls=tls, accept="plaintext") as server,
        open_node(backend, None, tls=tls) as client,
    ):
        with pytest.raises(backend.zt.PlaintextPeer):
            await client.connect(server.address)
        assert client.statistics().dialled == server.statistics().accepted == 1


@every_backend
async def test_a_plaintext_peer_has_no_identity_and_cannot_claim_an_authenticated_node_id(
    backend: Backend, tls: ztransport.TLSConfig
) -> None:
    restricted = replace(tls, allowed_identities=("localhost",))
    async with (
        open_node(backend, tls=restricted, accept="permissive") as server,
        open_node(backend, None) as client,
    ):
        with pytest.raises(backend.zt.IdentityNotAllowed):
            await client.connect(server.address)
    async with (
        open_node(backend, tls=tls, accept="permissive") as server,
        open_node(backend, None, node_id="broker", tls=tls) as broker,
        open_node(backend, None, node_id="broker") as thief,
    ):
        seen: list[Any] = []
        server.handle("who", lambda message: seen.append(message.peer.identity))
        await (await thief.connect(server.address)).request("who", b"")
        await (await broker.connect(server.address)).request("who", b"")
        assert seen[0] is None
        assert seen[1].dns == ("localhost",)
        with pytest.raises(backend.zt.IdentityNotAllowed):
            await thief.connect(server.address, pooled=False)


@every_backend
async def test_a_node_id_is_held_until_its_last_authenticated_connection_ends(
    backend: Backend, tls: ztransport.TLSConfig
) -> None:
    async with (
        open_node(backend, tls=tls, accept="permissive") as server,
        open_node(backend, tls=tls, accept="permissive") as neighbour,
        open_node(backend, None, node_id="broker", tls=tls) as broker,
        open_node(backend, None, node_id="broker") as namesake,
        open_node(backend, None, node_id="broker-2") as other,
    ):
        plain = [await node.connect(server.address, pooled=False) for node in (namesake,) * 3]
        bystanders = [
            await other.connect(server.address),
            await namesake.connect(neighbour.address),
        ]
        holders = [await broker.connect(server.address, pooled=False) for _ in range(2)]
        await until(lambda: not any(peer.is_up for peer in plain))
        for left, holder in zip((2, 1), holders, strict=True):
            with pytest.raises(backend.zt.IdentityNotAllowed):
                await namesake.connect(server.address, pooled=False)
            await holder.aclose()
            await until(lambda count=left: len(server.peers) == count)
        assert (await namesake.connect(server.address, pooled=False)).is_up
        assert all(peer.is_up for peer in bystanders)


@every_backend
@pytest.mark.parametrize(
    ("modes", "with_tls", "words"),
    [
        ({"accept": "tls"}, False, 'accept="tls" needs a TLS configuration'),
        ({"accept": "permissive"}, False, 'accept="permissive" needs a TLS configuration'),
        ({"dial": "tls"}, False, 'dial="tls" needs a TLS configuration'),
        ({"accept": "both"}, True, "accept must be plaintext, permissive or tls"),
        ({"dial": "permissive"}, True, "dial must be plaintext or tls"),
    ],
)
async def test_invalid_values_of_open_nodes_accept_and_dial_arguments_are_rejected(
    backend: Backend, tls: ztransport.TLSConfig, modes: dict[str, str], with_tls: bool, words: str
) -> None:
    with pytest.raises(backend.zt.ConfigurationError, match=words):
        async with open_node(backend, tls=tls if with_tls else None, **modes):
            raise AssertionError("it opened")


@every_backend
async def test_open_node_accept_and_dial_arguments_override_the_tls_config(
    backend: Backend, tls: ztransport.TLSConfig
) -> None:
    chosen = replace(tls, accept="permissive", dial="plaintext")
    async with open_node(backend, tls=chosen) as server, open_node(backend, None) as old:
        assert (await old.connect(server.address)).tls is None
        assert (await server.connect(server.address)).tls is None
        async with open_node(backend, None, tls=chosen, dial="tls") as new:
            assert (await new.connect(server.address)).tls is not None


def test_zeebe_settings_can_choose_tls_or_plaintext_for_accepting_and_for_dialling(
    tmp_path: Path, authority: Authority
) -> None:
    authority.issue(NAMES).write(tmp_path, "node")
    (tmp_path / "application.yaml").write_text(
        "zeebe.broker.network.security:\n"
        "  enabled: true\n"
        "  certificateChainPath: node.chain.pem\n"
        "  privateKeyPath: node.key.pem\n"
        "  accept: permissive\n"
    )
    dial = {"ZEEBE_BROKER_NETWORK_SECURITY_DIAL": "plaintext"}
    file = tmp_path / "application.yaml"
    config = ztransport.zeebe_security(file, environ=dial, base_dir=tmp_path)
    assert config is not None
    assert (config.accept, config.dial) == ("permissive", "plaintext")
    config = ztransport.zeebe_security(file, environ={}, base_dir=tmp_path)
    assert config is not None
    assert config.dial == "tls"


def test_zeebe_settings_can_set_node_and_role_identities(
    tmp_path: Path, authority: Authority
) -> None:
    authority.issue(NAMES).write(tmp_path, "node")
    file = tmp_path / "application.yaml"
    file.write_text(
        "zeebe.broker.network.security:\n"
        "  enabled: true\n"
        "  certificateChainPath: node.chain.pem\n"
        "  privateKeyPath: node.key.pem\n"
        "  nodeIdentities: ['*=spiffe://c/{node_id}', Odd=odd.example]\n"
    )
    variable = "ZEEBE_BROKER_NETWORK_SECURITY_ROLEIDENTITIES"
    config = ztransport.zeebe_security(file, environ={variable: "*={role}.c"}, base_dir=tmp_path)
    assert config is not None
    assert config.node_identities == {"*": "spiffe://c/{node_id}", "Odd": "odd.example"}
    assert config.role_identities == {"*": "{role}.c"}
    config.load()
    with pytest.raises(ztransport.ConfigurationError, match="NAME=PATTERN"):
        ztransport.zeebe_security(file, environ={variable: "broker"}, base_dir=tmp_path)
