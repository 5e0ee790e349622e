"""Events that were due on an idle connection were handed out as those of the next one."""

from __future__ import annotations

import pytest

import ztransport as zt
from tests import roles
from tests.test_api_faces import Face, every_face, pair


@every_face
@pytest.mark.parametrize(("size", "count"), [(40_000, 3), (5_000, 20)])
def test_uploads_that_end_together_all_end(face: Face, size: int, count: int) -> None:
    async def store(stream: zt.Stream) -> None:
        await roles.drained(stream)

    async def main() -> None:
        async with pair(face) as (server, peer):
            server.handle_stream("publish", store)

            async def upload() -> None:
                async with peer.open_stream("publish") as stream:
                    await stream.send(bytes(size))
                    stream.finish()
                    assert await roles.drained(stream) == []

            for _ in range(20):
                async with face.tasks() as tasks:
                    for _ in range(count):
                        tasks.start(upload)

    face.run(main)
