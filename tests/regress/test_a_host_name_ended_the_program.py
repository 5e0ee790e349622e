"""A host name that no resolver takes ended the program, or left its caller waiting for ever."""

from __future__ import annotations

import socket
from typing import Any

import pytest
import trio

from tests.test_api_faces import Face, every_face, open_node
from tests.test_api_zeebe_cluster import member, until
from ztransport._backends.trio import Background
from ztransport._backends.udp import Datagrams

NAMES = (".svc", "a..b", f"{'x' * 64}.example")


@every_face
@pytest.mark.parametrize("host", NAMES)
def test_a_name_that_cannot_be_encoded_is_no_connection(face: Face, host: str) -> None:
    async def main() -> None:
        async with open_node(face) as node:
            node.handle("echo", lambda message: message.payload)
            with pytest.raises(face.zt.ConnectFailed, match="is not known"):
                await node.connect(f"{host}:80")
            joining = face.zt.open_cluster(node, seeds=[f"{host}:80"], sealing="none")
            async with joining:
                peer = await node.connect(node.address)
                assert await peer.request("echo", b"on") == b"on"

    face.run(main)


@every_face
def test_a_member_at_such_a_name_harms_no_other(face: Face) -> None:
    async def main() -> None:
        async with member(face, "a") as a:
            a.node.handle("echo", lambda message: message.payload)
            async with member(face, "b", a.own.address, advertise="a..b:26502"):
                await until(a, "joined", "b")
                # Rumours about this member go to itself too: there they are lost.
                while not a.statistics().dropped.get("unsent"):
                    await face.checkpoint()
                peer = await a.node.connect(a.node.address)
                assert await peer.request("echo", b"on") == b"on"
                a.update_properties({"still": "a member"})

    face.run(main)


class BothFamilies(trio.abc.HostnameResolver):
    """Knows every name by an IPv6 and an IPv4 address, in this order."""

    async def getaddrinfo(
        self, _: Any, port: Any, family: int = 0, kind: int = 0, *__: int
    ) -> list[Any]:
        found = [(socket.AF_INET6, ("::1", port, 0, 0)), (socket.AF_INET, ("127.0.0.1", port))]
        return [(of, kind, 0, "", to) for of, to in found if family in (0, of)]

    async def getnameinfo(self, sockaddr: Any, flags: int) -> tuple[str, str]:
        raise NotImplementedError


async def test_a_datagram_goes_to_an_address_of_its_sockets_family() -> None:
    failures: list[Exception] = []
    trio.socket.set_custom_hostname_resolver(BothFamilies())
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as receiver:
        receiver.bind(("127.0.0.1", 0))
        background = Background(failures.append)
        datagrams = Datagrams(background, "127.0.0.1", 0)
        with datagrams.socket:
            await background.open(lambda: None, datagrams.socket, lambda: None)
            datagrams.send("broker", receiver.getsockname()[1], b"rumour")
            while not (datagrams.bytes_sent or datagrams.lost or failures):
                await trio.lowlevel.checkpoint()
            await background.close()
        assert (failures, datagrams.lost) == ([], 0)
        assert receiver.recv(100) == b"rumour"
