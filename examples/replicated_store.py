"""A replicated key-value store that works while a majority of its replicas does.

Every value has a version, and a replica keeps the highest. Clients read and write a majority, so
each read sees the latest completed write. Values live in memory: a restarted replica copies them
from the others, so restart one at a time. It needs the package msgspec.

    export REPLICAS=127.0.0.1:9001,127.0.0.1:9002,127.0.0.1:9003
    python examples/replicated_store.py serve 127.0.0.1:9001 &    # and the other two
    python examples/replicated_store.py put colour green
    python examples/replicated_store.py get colour
"""

import asyncio
import os
import signal
import sys
import uuid

import msgspec
from msgspec.msgpack import decode, encode

import ztransport as zt


class Entry(msgspec.Struct):
    key: str
    value: str | None = None
    version: tuple[int, str] = (0, "")
    """A counter, and a random string that orders concurrent writes."""


class Replica:
    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}

    def read(self, message: zt.Message) -> bytes:
        key = message.payload.decode()
        return encode(self.entries.get(key, Entry(key)))

    def write(self, message: zt.Message) -> None:
        self.merge(message.payload)

    def merge(self, encoded: bytes) -> None:
        entry = decode(encoded, type=Entry)
        if entry.version > self.entries.get(entry.key, Entry(entry.key)).version:
            self.entries[entry.key] = entry

    async def dump(self, stream: zt.Stream) -> None:
        for entry in list(self.entries.values()):
            await stream.send(encode(entry))

    async def catch_up(self, others: zt.Group) -> None:
        for peer in others.peers.values():
            async with peer.open_stream("store.dump") as stream:
                async for encoded in stream:
                    self.merge(encoded)


class Store:
    """A client that reads and writes through a majority of the replicas."""

    def __init__(self, group: zt.Group, replicas: int) -> None:
        self.group = group
        self.majority = replicas // 2 + 1

    async def get(self, key: str) -> str | None:
        entry = await self.newest(key)
        # Write the entry back, so that a later read cannot miss a write that is still in progress.
        await self.ask_majority("store.write", encode(entry))
        return entry.value

    async def put(self, key: str, value: str) -> None:
        counter, _ = (await self.newest(key)).version
        entry = Entry(key, value, (counter + 1, uuid.uuid4().hex))
        await self.ask_majority("store.write", encode(entry))

    async def newest(self, key: str) -> Entry:
        replies = await self.ask_majority("store.read", key.encode())
        return max((decode(reply, type=Entry) for reply in replies), key=lambda e: e.version)

    async def ask_majority(self, subject: str, payload: bytes) -> list[bytes]:
        results = await self.group.request_all(subject, payload, quorum=self.majority, timeout=2)
        return [result for result in results.values() if isinstance(result, bytes)]


async def serve(node: zt.Node, address: str, addresses: list[str]) -> None:
    replica, stop = Replica(), asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    async with zt.open_group(node, addresses) as others:
        await replica.catch_up(others)
    node.handle("store.read", replica.read)
    node.handle("store.write", replica.write)
    node.handle_stream("store.dump", replica.dump)
    print("serving at", await node.listen(address), flush=True)
    await stop.wait()


async def main(addresses: list[str], arguments: list[str]) -> None:
    async with zt.open_node(None, cluster="store", node_id=f"pid-{os.getpid()}", tls=None) as node:
        match arguments:
            case ["serve", address]:
                await serve(node, address, addresses)
            case ["put", key, value]:
                async with zt.open_group(node, addresses) as group:
                    await Store(group, len(addresses)).put(key, value)
            case ["get", key]:
                async with zt.open_group(node, addresses) as group:
                    print(await Store(group, len(addresses)).get(key))
            case _:
                print(__doc__)


if __name__ == "__main__":
    if "REPLICAS" not in os.environ:
        sys.exit(__doc__)
    try:
        asyncio.run(main(os.environ["REPLICAS"].split(","), sys.argv[1:]))
    except zt.Error as error:
        sys.exit(str(error))
