"""nats-py on uvloop, through a real nats-server.

The CPU time of nats-server is counted as the server's. Between a caller and a replying process, it
may use the cores of both. As a broker it gets the server's core, because on two it spends more CPU
time for each message.
"""

from __future__ import annotations

import asyncio
import json
import os
import queue
import subprocess
import tempfile
from collections.abc import Callable, Coroutine
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import nats
import uvloop

from comparisons.contenders import awaiting, blocking
from comparisons.contenders.frames import Tally
from comparisons.contenders.protocol import (
    ALWAYS_SYNCED,
    BEHIND_LEAF,
    BLOCKING_PUBLISH,
    BLOCKING_PUBSUB,
    CONFIRMED,
    EVERY_WORK,
    NATS_ONLY,
    ON_DISK,
    PARTITIONED,
    PARTITIONS,
    PUBLISHING,
    WITH_PUBSUB,
    Config,
    Sample,
    free_port,
    measure_sends,
)
from comparisons.contenders.publishing import BURST, Job, Publish, in_turn, measure_publishing

UNCONFIRMED_BYTES_MAX = 8 << 20
UNCONFIRMED_MESSAGES_MAX = 8_192
"""Core NATS drops messages for a slow subscriber, so the sender requests a confirmation after this
many messages or bytes. It then awaits the previous one, which keeps both sides busy.
"""

TIMEOUT_S = 30

STORED_MESSAGES_MAX = 131_072
"""The bound of a JetStream stream in memory. On disk, neither broker deletes a message."""

MESSAGES_PER_ACKNOWLEDGEMENT = 256
"""A JetStream subscriber acknowledges this many messages at once, which is its cheapest way."""

TOPIC = "topic"
"""The subject of published messages. Each message carries it, so a long one would cost more."""

DOMAIN = "hub"
"""The name by which the clients of a leaf node reach JetStream on another server."""


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Run nats-server and a client that replies, until the process group is terminated."""
    config = replace(config, port=free_port(config))
    own = os.sched_getaffinity(0)
    os.sched_setaffinity(0, config.cores)
    with ExitStack() as servers:
        for number, settings in enumerate(_settings(config)):
            path = Path(config.folder, f"nats-{config.port}-{number}.conf")
            path.write_text(json.dumps(settings, indent=1))
            server = subprocess.Popen(["nats-server", "-c", path], stdout=subprocess.DEVNULL)
            servers.enter_context(server)
            servers.callback(server.terminate)
        os.sched_setaffinity(0, own)
        uvloop.run(_serve(config, ready))


def _settings(config: Config) -> list[dict[str, object]]:
    """Return the settings of each nats-server. The clients connect to the last."""
    tls, trust = {}, {}
    if config.chain_path is not None:
        tls = {"tls": {"cert_file": config.chain_path, "key_file": config.key_path}}
        trust = {"tls": {"ca_file": config.trust_path}}
    front = {"listen": f"{config.host}:{config.port}", **tls}
    jetstream = {"store_dir": tempfile.mkdtemp(dir=config.folder)}
    if config.work in ALWAYS_SYNCED:
        jetstream["sync_interval"] = "always"
    if config.work not in BEHIND_LEAF:
        return [{**front, "jetstream": jetstream}]
    link = f"{config.host}:{free_port(config)}"
    return [
        {
            "listen": f"{config.host}:-1",
            "jetstream": jetstream | {"domain": DOMAIN},
            "leafnodes": {"listen": link, **tls},
        },
        {**front, "leafnodes": {"remotes": [{"url": f"nats://{link}", **trust}]}},
    ]


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    return uvloop.run(_drive_blocking(config) if config.work in BLOCKING_PUBSUB else _drive(config))


async def _connect(config: Config) -> Any:
    address = f"nats://{config.host}:{config.port}"
    client = await nats.connect(address, tls=config.client_context(), reconnect_time_wait=0.1)
    # nats-py passes its pending messages to `writelines`, which makes a TLS record of each.
    # nats-server would then decrypt, parse and forward them one by one.
    transport = client._transport  # noqa: SLF001 - nats-py has no public way
    transport.writelines = lambda pieces: transport.write(b"".join(pieces))
    return client


async def _serve(config: Config, ready: Callable[[int], None]) -> None:
    tally, client = Tally(), await _connect(config)

    async def echo(message: Any) -> None:
        await message.respond(message.data)

    async def count(message: Any) -> None:
        await message.respond(tally.reply(b""))

    async def each(message: Any) -> None:
        tally.take(message.data)

    async def fill(message: Any) -> None:
        for _ in range(BURST):
            await client.publish(TOPIC, bytes(EVERY_WORK[config.work].payload_bytes))
        await message.respond(b"")

    for handler in (echo, count, each, fill):
        await client.subscribe(handler.__name__, cb=handler)
    await client.flush()
    if config.work in BEHIND_LEAF:
        await _wait_for_hub(client.jetstream(domain=DOMAIN))
    ready(config.port)
    await asyncio.Event().wait()


async def _wait_for_hub(jetstream: Any) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with suppress(nats.errors.Error):
                await jetstream.account_info()
                return
            await asyncio.sleep(0.1)


class _Subscriber:
    """Counts the messages of a subscription, and lets the publisher wait for them."""

    def __init__(self) -> None:
        self._count = self._awaited = 0
        self._reached = asyncio.Event()

    async def take(self, _: Any) -> None:
        self._count += 1
        if self._count == self._awaited:
            self._reached.set()

    async def take_and_acknowledge(self, message: Any) -> None:
        await self.take(message)
        if self._count % MESSAGES_PER_ACKNOWLEDGEMENT == 0:
            await message.ack()

    async def receive(self, count: int) -> None:
        self._awaited += count
        self._reached.clear()
        if self._count < self._awaited:
            await self._reached.wait()


async def _together(jobs: list[Job]) -> None:
    await asyncio.gather(*(job() for job in jobs))


async def _drive_publishing(config: Config) -> Sample:
    """Publish through core NATS, or with confirmations through JetStream."""
    subscriber = _Subscriber()
    publish: Publish
    async with await _connect(config) as outgoing, await _connect(config) as incoming:
        if config.work in (CONFIRMED, *WITH_PUBSUB, *NATS_ONLY):
            options = {
                "timeout": TIMEOUT_S,
                "domain": DOMAIN if config.work in BEHIND_LEAF else None,
            }
            subject = f"{TOPIC}.*" if config.work == PARTITIONED else TOPIC
            await _add_stream(config, jetstream := incoming.jetstream(**options), subject)
            await _subscribe_to_stream(jetstream, subject, subscriber.take_and_acknowledge)
            publish = partial(confirmed := outgoing.jetstream(**options).publish, TOPIC)
            if config.work == PARTITIONED:
                publish = in_turn([partial(confirmed, f"{TOPIC}.{n}") for n in range(PARTITIONS)])
        else:
            await incoming.subscribe(TOPIC, cb=subscriber.take)
            publish = partial(outgoing.publish, TOPIC)
        await incoming.flush()
        return await measure_publishing(config, publish, subscriber.receive, _together)


async def _drive_blocking(config: Config) -> Sample:
    """Use JetStream from another thread than the event loop's: nats-py has no blocking API."""

    def run(call: Coroutine[Any, Any, object]) -> None:
        asyncio.run_coroutine_threadsafe(call, loop).result()

    def publish() -> None:
        run(jetstream.publish(TOPIC, payload))

    def read_burst() -> None:
        run(client.request("fill", timeout=TIMEOUT_S))
        for _ in range(BURST):
            inbox.get()

    async def take(message: Any) -> None:
        inbox.put(message.data)
        await subscriber.take_and_acknowledge(message)

    loop, inbox, subscriber = asyncio.get_running_loop(), queue.SimpleQueue[bytes](), _Subscriber()
    payload = bytes(EVERY_WORK[config.work].payload_bytes)
    async with await _connect(config) as client:
        await _add_stream(config, jetstream := client.jetstream(timeout=TIMEOUT_S), TOPIC)
        if config.work == BLOCKING_PUBLISH:
            return await asyncio.to_thread(blocking.measure_calls, config, publish)
        await _subscribe_to_stream(jetstream, TOPIC, take)
        return await asyncio.to_thread(blocking.measure_calls, config, read_burst, BURST)


async def _add_stream(config: Config, jetstream: Any, subject: str) -> None:
    if config.work in ON_DISK:
        await jetstream.add_stream(
            name=TOPIC, subjects=[subject], storage=nats.js.api.StorageType.FILE
        )
        return
    await jetstream.add_stream(
        name=TOPIC,
        subjects=[subject],
        storage=nats.js.api.StorageType.MEMORY,
        max_msgs=STORED_MESSAGES_MAX,
    )


async def _subscribe_to_stream(jetstream: Any, subject: str, take: Callable[[Any], object]) -> None:
    # The long wait keeps JetStream from redelivering while other systems are measured.
    consumer = nats.js.api.ConsumerConfig(
        ack_policy=nats.js.api.AckPolicy.ALL, max_ack_pending=2 * BURST, ack_wait=600
    )
    await jetstream.subscribe(subject, cb=take, manual_ack=True, config=consumer)


async def _drive(config: Config) -> Sample:
    if config.work in PUBLISHING:
        return await _drive_publishing(config)
    work = EVERY_WORK[config.work]
    async with await _connect(config) as client:
        if work.callers:
            return await awaiting.measure_calls(
                config, partial(client.request, "echo", timeout=TIMEOUT_S)
            )
        window = min(UNCONFIRMED_MESSAGES_MAX, UNCONFIRMED_BYTES_MAX // work.payload_bytes)
        sent = 0

        async def count() -> bytes:
            reply: bytes = (await client.request("count", timeout=TIMEOUT_S)).data
            return reply

        confirmation = asyncio.create_task(count())

        async def send(payload: bytes) -> None:
            nonlocal sent, confirmation
            await client.publish("each", payload)
            sent += 1
            if sent % window == 0:
                await confirmation
                confirmation = asyncio.create_task(count())
                await client.flush(TIMEOUT_S)

        sample = await measure_sends(config, send, count)
        await confirmation
        return sample
