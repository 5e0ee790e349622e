"""A node's own name was looked up in the loop: nothing else ran until the name server answered."""

from __future__ import annotations

from typing import Any

import pytest

import ztransport as zt
from tests.test_api_faces import Face, every_face, open_node
from ztransport._backends import asyncio as _asyncio
from ztransport._backends import trio as _trio


def use_slow_look_ups(face: Face, monkeypatch: pytest.MonkeyPatch) -> tuple[Any, Any]:
    """Let look-ups wait until the second event is set; they set the first one."""
    asked, go_on = face.Event(), face.Event()

    async def look_up(_: str, port: int) -> list[Any]:
        asked.set()
        await go_on.wait()
        return [(0, 0, 0, "", ("127.0.0.1", port))]

    for driver in (_trio, _asyncio):
        monkeypatch.setattr(driver, "look_up", look_up)
    return asked, go_on


@every_face
def test_others_go_on_while_a_listener_is_looked_up(
    face: Face, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        asked, go_on = use_slow_look_ups(face, monkeypatch)
        async with open_node(face) as node, face.tasks() as tasks:
            node.handle("echo", lambda message: message.payload)
            peer = await node.connect(node.address)
            opened = face.Event()

            async def open_by_name() -> None:
                async with open_node(face, "broker.test:0", node_id="b") as named:
                    assert named.address.startswith("127.0.0.1:")
                    opened.set()

            tasks.start(open_by_name)
            await asked.wait()
            assert await peer.request("echo", b"on") == b"on"
            go_on.set()
            await opened.wait()

    face.run(main)


@every_face
def test_others_go_on_while_an_advertised_name_is_looked_up(
    face: Face, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        asked, go_on = use_slow_look_ups(face, monkeypatch)
        async with open_node(face, advertise="localhost:9") as node, face.tasks() as tasks:
            node.handle("echo", lambda message: message.payload)
            peer = await node.connect(node.address)
            joined = face.Event()

            async def join() -> None:
                async with zt.open_cluster(node, sealing="none", transport="tcp"):
                    joined.set()

            tasks.start(join)
            await asked.wait()
            assert await peer.request("echo", b"on") == b"on"
            go_on.set()
            await joined.wait()

    face.run(main)
