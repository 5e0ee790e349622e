"""A burst for a frozen broker waits in order and delays no other, and a client speaks the lanes' protocol."""

import asyncio
import json
import signal
import struct
import subprocess

import ztransport as zt
from ztransport.pubsub import publish

BURST = 3000  # more than one window


def start(words):
    command = f"ztransport {words} --listen 127.0.0.1:0 --cluster post --partitions 2 --plaintext"
    process = subprocess.Popen(command.split(), stdout=subprocess.PIPE)
    return process, json.loads(process.stdout.readline())["address"]


async def burst(server, topic):
    slow.send_signal(signal.SIGSTOP)
    waiting = asyncio.gather(
        *(publish(server, topic, b"tea", partition=0, timeout=60) for _ in range(BURST))
    )
    await asyncio.sleep(0.5)
    assert await publish(server, topic, b"coffee", partition=1, timeout=10) == 0
    slow.send_signal(signal.SIGCONT)
    assert await waiting == [*range(BURST)]


async def main():
    async with zt.open_node(None, cluster="post", node_id="shop", tls=None) as node:
        await burst(await node.connect(address), "orders")
        async with zt.open_group(node, [address]) as group:
            await burst(group, "parcels")

        peer, route = (
            await node.connect(address, pooled=False),
            {"topic": b"raw", "partition": b"1"},
        )
        [refusal] = await asyncio.gather(
            peer.request("zt/publish/2/2/1", b"", metadata=route), return_exceptions=True
        )
        assert isinstance(refusal, zt.NoHandler), refusal
        assert await peer.request("zt/lane", struct.pack("<I", 1)) == struct.pack("<II", 2, 2)
        offsets = [await peer.request("zt/publish/2/2/1", b"", metadata=route) for _ in range(2)]
        assert [int.from_bytes(one, "little") for one in offsets] == [0, 1]


(slow, first), (other, second) = (
    start("broker --node-id b0 --data-dir b0"),
    start("broker --node-id b1 --data-dir b1"),
)
gateway, address = start(f"gateway --broker {first} --broker {second}")
try:
    asyncio.run(main())
finally:
    for process in gateway, slow, other:
        process.kill()
