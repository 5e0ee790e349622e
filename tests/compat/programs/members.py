"""Members find each other over UDP and TCP, change a property and the key, and leave."""

import asyncio
import os
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import ztransport as zt

KEY, NEXT_KEY = os.urandom(32), os.urandom(32)


@asynccontextmanager
async def member(name, **more):
    async with (
        zt.open_node("127.0.0.1:0", cluster="farm", node_id=name, tls=None) as node,
        zt.open_cluster(node, **{"key": KEY, **more}) as cluster,
    ):
        node.handle("name", lambda message: name.encode())
        yield node, cluster


async def next_event(events, kind):
    async for event in events:
        if event.kind == kind and event.member.name == "silo":
            return event.member


async def main():
    async with member("barn") as (barn, first):
        Path("farm.key").write_text(KEY.hex() + "\n")
        Path("farm.key").chmod(0o600)
        words = f"ztransport members {barn.address} --cluster farm --key-file farm.key --once"
        done = await asyncio.to_thread(
            subprocess.run, words.split(), capture_output=True, text=True, timeout=100
        )
        assert done.returncode == 0 and "barn" in done.stdout and barn.address in done.stdout, done

        events = first.events()
        async with member(
            "silo", seeds=[barn.address], properties={"crop": "rye"}, transport="tcp"
        ) as (silo, second):
            joined = await next_event(events, "joined")
            assert (joined.name, joined.address, dict(joined.properties)) == (
                "silo",
                silo.address,
                {"crop": b"rye"},
            )
            assert await (await barn.connect(joined.address)).request("name", b"") == b"silo"
            await second.converged()
            assert {"barn", "silo"} <= {one.name for one in second.members}

            second.update_properties({"crop": b"oats"})
            assert (await next_event(events, "updated")).properties["crop"] == b"oats"

            for rotation in [first.rotate_key(NEXT_KEY), second.rotate_key(NEXT_KEY)]:
                await rotation
        assert (await next_event(events, "left")).name == "silo"


asyncio.run(main())
