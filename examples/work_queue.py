"""A work queue on several brokers, behind a gateway, with gossip and mutual TLS.

docs/guide/broker.md builds it step by step, and shows how to run it. Jobs live in memory: those
queued at a broker are lost if it is killed.

    python work_queue.py broker|gateway|worker NAME ADDRESS
    python work_queue.py put JOB...
"""

import math
import sys
from contextlib import suppress

import trio

import ztransport as zt

WAITING_MAX = 10_000
PREFETCH = 4
SEEDS = ["127.0.0.1:9001", "127.0.0.1:9002", "127.0.0.1:9003"]
GATEWAY = "127.0.0.1:9000"


class Queue:
    """Jobs that wait for a worker."""

    def __init__(self, node: zt.Node, nursery: trio.Nursery) -> None:
        self.name, self.nursery = node.node_id, nursery
        self.tail, self.head = trio.open_memory_channel[bytes](math.inf)
        self.slots: set[tuple[zt.Peer, int]] = set()
        node.handle("put", self.put)
        node.handle("register", self.register)

    def put(self, message: zt.Message) -> bytes:
        """Accept a job. The reply confirms that to the producer."""
        if self.tail.statistics().current_buffer_used >= WAITING_MAX:
            raise zt.Overloaded("too many jobs are waiting: try again later")
        self.tail.send_nowait(message.payload)
        return self.name.encode()

    def register(self, message: zt.Message) -> None:
        """Give the calling worker its slots. Repeating the call is harmless."""
        for number in range(PREFETCH):
            if (message.peer, number) not in self.slots:
                self.slots.add((message.peer, number))
                self.nursery.start_soon(self.feed, message.peer, number)

    async def feed(self, worker: zt.Peer, number: int) -> None:
        """Keep one job at a worker. A job without an acknowledgement is queued again."""
        async for job in self.head:
            try:
                await worker.request("job", job, timeout=60)
            except zt.Error:
                self.tail.send_nowait(job)
                self.slots.remove((worker, number))
                return


def start_worker(node: zt.Node, nursery: trio.Nursery) -> None:
    """Run two jobs at a time. The other prefetched ones wait in the inbox."""
    tail, inbox = trio.open_memory_channel[tuple[bytes, zt.Reply]](math.inf)

    async def run_jobs() -> None:
        async for job, reply in inbox:
            await trio.sleep(len(job) / 5)
            print("made", job.decode())
            reply.send(b"")

    node.handle("job", lambda job: tail.send_nowait((job.payload, job.defer())))
    for _ in range(2):
        nursery.start_soon(run_jobs)


def tls(name: str) -> zt.TLSConfig:
    return zt.TLSConfig(
        certificate_chain_path=f"pki/{name}.chain.pem",
        private_key_path=f"pki/{name}.key.pem",
        trust=("pki/ca.pem",),
        client_auth="required",
    )


def is_broker(member: zt.Member) -> bool:
    return member.properties.get("role") == b"broker"


async def serve(role: str, name: str, address: str) -> None:
    key = await trio.Path("cluster.key").read_bytes()
    async with (
        zt.open_node(address, cluster="jobs", node_id=name, tls=tls(name)) as node,
        zt.open_cluster(node, seeds=SEEDS, key=key, properties={"role": role}) as cluster,
        trio.open_nursery() as nursery,
    ):
        if role == "broker":
            Queue(node, nursery)
            print("ready")
            await trio.sleep_forever()
        await cluster.converged()
        async with zt.open_group(node, cluster, where=is_broker) as brokers:
            if role == "gateway":
                node.handle("put", lambda job: job.forward(brokers.peer_for(job.payload)))
                print("ready")
                await trio.sleep_forever()
            start_worker(node, nursery)
            while True:  # New and restarted brokers get to know this worker too.
                with suppress(zt.DeadlineExceeded):  # No broker is up.
                    await brokers.request_all("register", b"", timeout=1)
                await trio.sleep(1)


async def put(*jobs: str) -> None:
    async with zt.open_node(None, cluster="jobs", node_id="shop", tls=tls("shop")) as node:
        gateway = await node.connect(GATEWAY)
        for job in jobs:
            broker = await gateway.request("put", job.encode())
            print(job, "is queued at", broker.decode())


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["put", *jobs]:
            trio.run(put, *jobs)
        case ["broker" | "gateway" | "worker" as role, name, address]:
            trio.run(serve, role, name, address)
        case _:
            sys.exit(__doc__)
