"""A work queue on several brokers, behind a gateway, with gossip and mutual TLS.

docs/guide/broker.md builds it step by step. A broker keeps its jobs in the file NAME.jobs, and
hands them to the other brokers on SIGTERM.

    python work_queue.py broker|gateway|worker NAME ADDRESS
    python work_queue.py put JOB...
"""

import math
import signal
import sqlite3
import sys
from contextlib import suppress
from typing import NamedTuple

import trio

import ztransport as zt

WAITING_MAX = 10_000
PREFETCH = 4
ATTEMPTS_MAX = 5
RETRY_SECONDS = 1
SEEDS = ["127.0.0.1:9001", "127.0.0.1:9002", "127.0.0.1:9003"]
GATEWAY = "127.0.0.1:9000"
SCHEMA = """
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    CREATE TABLE IF NOT EXISTS jobs (number INTEGER PRIMARY KEY, payload BLOB);
"""


class Job(NamedTuple):
    number: int
    payload: bytes
    attempt: int = 1


class Queue:
    """Jobs that wait for a worker. Each is on disk until a worker has finished it."""

    def __init__(self, node: zt.Node, nursery: trio.Nursery, path: str = "") -> None:
        self.name, self.nursery = node.node_id, nursery
        self.tail, self.head = trio.open_memory_channel[Job](math.inf)
        self.slots: set[tuple[zt.Peer | zt.Group, int]] = set()
        self.unfinished, self.is_open = 0, True
        self.arrived: list[tuple[bytes, zt.Reply]] = []
        self.finished: list[Job] = []
        self.has_changes = trio.Event()
        path = path or f"{self.name}.jobs"
        self.file = sqlite3.connect(path, check_same_thread=False)
        self.file.executescript(SCHEMA)
        for number, payload in self.file.execute("SELECT * FROM jobs ORDER BY number"):
            self.tail.send_nowait(Job(number, payload))
            self.unfinished += 1
        nursery.start_soon(self.write)
        node.handle("put", self.put)
        node.handle("register", lambda message: self.open_slots(message.peer, "job"))

    def put(self, message: zt.Message) -> None:
        """Accept a job. The reply waits until the job is on disk."""
        if not self.is_open:
            raise zt.ShuttingDown("this broker is stopping: use another")
        if self.unfinished >= WAITING_MAX:
            raise zt.Overloaded("too many jobs are waiting: try again later")
        self.unfinished += 1
        self.arrived.append((message.payload, message.defer()))
        self.has_changes.set()

    def finish(self, job: Job) -> None:
        self.finished.append(job)
        self.has_changes.set()

    async def write(self) -> None:
        """Commit all waiting changes at once. Then confirm and queue the new jobs."""
        while True:
            await self.has_changes.wait()
            self.has_changes = trio.Event()
            arrived, self.arrived = self.arrived, []
            finished, self.finished = self.finished, []
            for job, reply in await trio.to_thread.run_sync(self.commit, arrived, finished):
                reply.send(self.name.encode())
                self.tail.send_nowait(job)
            self.unfinished -= len(finished)

    def commit(
        self, arrived: list[tuple[bytes, zt.Reply]], finished: list[Job]
    ) -> list[tuple[Job, zt.Reply]]:
        """Change the file in one transaction, and wait for the disk."""
        stored = []
        with self.file:
            for payload, reply in arrived:
                row = self.file.execute("INSERT INTO jobs (payload) VALUES (?)", [payload])
                stored.append((Job(row.lastrowid or 0, payload), reply))
            for job in finished:
                self.file.execute("DELETE FROM jobs WHERE number = ?", [job.number])
        return stored

    def open_slots(self, taker: zt.Peer | zt.Group, subject: str) -> None:
        """Begin to pass jobs to a worker or to other brokers. Repeating it is harmless."""
        for number in range(PREFETCH):
            if (taker, number) not in self.slots:
                self.slots.add((taker, number))
                self.nursery.start_soon(self.feed, taker, subject, number)

    async def feed(self, taker: zt.Peer | zt.Group, subject: str, number: int) -> None:
        """Pass on one job at a time. A job without an acknowledgement is queued again."""
        async for job in self.head:
            try:
                await taker.request(subject, job.payload, timeout=None)
                self.finish(job)
            except zt.Error as error:
                is_connected = isinstance(taker, zt.Peer) and taker.is_up
                if not is_connected or isinstance(error, zt.ShuttingDown):
                    self.tail.send_nowait(job)
                    self.slots.remove((taker, number))
                    return
                self.nursery.start_soon(self.retry, job, error)

    async def retry(self, job: Job, error: zt.Error) -> None:
        """Queue a job that a worker has failed, after a pause in which other jobs run."""
        if job.attempt < ATTEMPTS_MAX:
            await trio.sleep(RETRY_SECONDS)
            self.tail.send_nowait(Job(job.number, job.payload, job.attempt + 1))
        else:
            print("gave up on", job.payload.decode(errors="replace"), "-", error)
            self.finish(job)

    async def close(self, others: zt.Group | None = None) -> None:
        """Refuse new jobs, and give workers and other brokers ten seconds to take the rest."""
        self.is_open = False
        with trio.move_on_after(10):
            while self.unfinished:
                if others is not None:
                    self.open_slots(others, "put")
                await trio.sleep(0.1)
        if self.unfinished:
            print(self.unfinished, "unfinished jobs stay on disk for the next start")


def start_worker(node: zt.Node, nursery: trio.Nursery) -> None:
    """Run two jobs at a time. The other prefetched ones wait in the inbox."""
    tail, inbox = trio.open_memory_channel[tuple[bytes, zt.Reply]](math.inf)

    async def run_jobs() -> None:
        async for job, reply in inbox:
            await trio.sleep(len(job) / 5)
            print("made", job.decode(errors="replace"))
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


class Router:
    """Passes each job to the broker of its key, or to another if that one leaves or hangs."""

    brokers: zt.Group

    def __init__(self, node: zt.Node) -> None:
        self.has_brokers = trio.Event()
        node.handle("put", self.put)

    async def put(self, message: zt.Message) -> bytes:
        if not self.has_brokers.is_set():  # Waiting always costs a task switch.
            await self.has_brokers.wait()
        job = message.payload
        try:
            return await self.brokers.request("put", job, key=job, idempotent=True)
        except zt.Error as error:  # This handler has done no work that a retry would repeat.
            raise error.passed_on() from None


async def keep_registering(brokers: zt.Group) -> None:
    while True:  # New and restarted brokers get to know this worker too.
        with suppress(zt.Error):
            await brokers.request_all("register", b"", timeout=1)
        await trio.sleep(1)


async def serve(role: str, name: str, address: str) -> None:
    key = await trio.Path("cluster.key").read_bytes()
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
        async with (
            zt.open_node(address, cluster="jobs", node_id=name, tls=tls(name)) as node,
            trio.open_nursery() as nursery,
        ):
            # Calls arrive as soon as the node listens, so the handlers come first.
            queue = Queue(node, nursery) if role == "broker" else None
            router = Router(node) if role == "gateway" else None
            if role == "worker":
                start_worker(node, nursery)
            async with (
                zt.open_cluster(node, seeds=SEEDS, key=key, properties={"role": role}) as cluster,
                zt.open_group(node, cluster, where=is_broker) as brokers,
            ):
                if router:
                    router.brokers = brokers
                    router.has_brokers.set()
                if role == "worker":
                    nursery.start_soon(keep_registering, brokers)
                else:
                    print("ready")
                try:
                    await anext(signals)
                    if queue:
                        await queue.close(brokers)
                finally:  # Running calls need the group and the nursery, so drain before they end.
                    with trio.CancelScope(shield=True):
                        await node.drain(15)
            nursery.cancel_scope.cancel()


async def put(*jobs: str) -> int:
    """Queue jobs, and return how many have failed."""
    failed = 0
    async with zt.open_node(None, cluster="jobs", node_id="shop", tls=tls("shop")) as node:
        gateway = await node.connect(GATEWAY, wait=30)
        for job in jobs:
            try:
                broker = await gateway.request("put", job.encode(), timeout=30)
                print(job, "is queued at", broker.decode())
            except zt.Error as error:
                print(job, "is not queued:" if error.retry_safe else "may not be queued:", error)
                failed += 1
    return failed


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["put", *jobs]:
            sys.exit(1 if trio.run(put, *jobs) else 0)
        case ["broker" | "gateway" | "worker" as role, name, address]:
            trio.run(serve, role, name, address)
        case _:
            sys.exit(__doc__)
