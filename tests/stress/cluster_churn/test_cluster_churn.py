"""A cluster stays whole through crashes, restarts at reused addresses and faulty key rotations."""

import gc
import random
import time
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

import ztransport as zt
from tests.support.waiting import until

CALLERS = 2
"""The number of members that never crash. They are the seeds, and call all others."""
ROUND_SECONDS_MAX = 60
SETTINGS = zt.ClusterSettings(
    gossip_interval_ms=50,
    probe_interval_ms=250,
    probe_timeout_ms=200,
    failure_timeout_ms=1_200,
    sync_interval_ms=250,
)


class Process:
    """A member with its own node and a certificate that has only its name."""

    def __init__(self, name):
        self.name = name
        self.must_crash, self.has_ended = trio.Event(), trio.Event()

    async def run(self, churn, address, task_status):
        leaf = churn.authority.issue([f"{self.name}.example"])
        tls = zt.TLSConfig(
            certificate_chain=leaf.chain_pem, private_key=leaf.key_pem, client_auth="required"
        )
        opened = zt.open_node(address, cluster="c", node_id=self.name, tls=tls, drain_timeout=0)
        seeds = [each.node.address for each in churn.processes[:CALLERS]]
        keys = {"key": churn.key, "key_epoch": churn.epoch % 256}
        # The node closes before its membership, which therefore announces no leave.
        async with AsyncExitStack() as membership, opened as self.node:
            self.node.handle("name", lambda _: self.name.encode())
            joining = zt.open_cluster(self.node, seeds=seeds, settings=SETTINGS, **keys)
            self.cluster = await membership.enter_async_context(joining)
            task_status.started()
            await self.must_crash.wait()
        self.has_ended.set()

    async def crash(self):
        self.must_crash.set()
        await self.has_ended.wait()


class Churn:
    """The members, their current key, and the counts of what has happened to them."""

    def __init__(self, authority, nursery, seed):
        self.authority, self._nursery = authority, nursery
        self._random = random.Random(seed)
        self.key, self.epoch = self._random.randbytes(32), 0
        self.processes, self.counts = [], Counter()

    async def start(self, name, address="127.0.0.1:0"):
        process = Process(name)
        await self._nursery.start(process.run, self, address)
        self.processes.append(process)
        return process

    def is_one_cluster(self):
        names = sorted(each.name for each in self.processes)
        return all([one.name for one in each.cluster.members] == names for each in self.processes)

    async def call_all(self, group):
        """Call every member, and return the number of replies."""
        try:
            results = await group.request_all("name", b"", timeout=1)
        except zt.DeadlineExceeded:  # No handshake has finished yet.
            return 0
        replies = {name: reply for name, reply in results.items() if isinstance(reply, bytes)}
        self.counts["replies"] += len(replies)
        self.counts["misnamed"] += sum(name != reply.decode() for name, reply in replies.items())
        return len(replies)

    async def keep_calling(self, group):
        while True:
            await self.call_all(group)
            await trio.sleep(0.3)

    async def run_round(self):
        """Crash two members, and rotate the key while two others join at their addresses."""
        key = self._random.randbytes(32)
        first, second = self._random.sample(self.processes[CALLERS:], 2)
        addresses = first.node.address, second.node.address
        for process in (first, second):
            self.processes.remove(process)
            await process.crash()
        mistyped, *others = self._random.sample(self.processes, len(self.processes))
        wrong = mistyped.cluster.rotate_key(self._random.randbytes(32))
        # One returns under its name at the other's address, and a newcomer takes its own.
        for name, address in zip((f"new-{self.epoch}", first.name), addresses, strict=True):
            others.append(await self.start(name, address))
            others[-1].cluster.rotate_key(key)
        rotations = [each.cluster.rotate_key(key) for each in others]
        await until(lambda: all(each.laggards == (mistyped.name,) for each in rotations))
        assert wrong.progress.is_running
        for rotation in [mistyped.cluster.rotate_key(key), *rotations]:
            await rotation
        for process in self._random.sample(self.processes, 3):
            await process.cluster.rotate_key(key)
        self.key, self.epoch = key, self.epoch + 1
        await until(self.is_one_cluster)


async def run(authority, members, rounds, seed, checks):
    async with trio.open_nursery() as nursery:
        churn = Churn(authority, nursery, seed)
        for number in range(members):
            await churn.start(f"member-{number}")
        async with AsyncExitStack() as stack:
            groups = [
                await stack.enter_async_context(zt.open_group(each.node, each.cluster))
                for each in churn.processes[:CALLERS]
            ]
            async with trio.open_nursery() as callers:
                for group in groups:
                    callers.start_soon(churn.keep_calling, group)
                await until(churn.is_one_cluster)
                for number in range(1, rounds + 1):
                    with trio.fail_after(ROUND_SECONDS_MAX):
                        await churn.run_round()
                    print(f"  round {number}: {dict(churn.counts)}", flush=True)
                callers.cancel_scope.cancel()
            with trio.move_on_after(10):
                while (replies := await churn.call_all(groups[0])) < members:  # noqa: ASYNC110
                    await trio.sleep(0.1)
        checks.check(f"{members} members are one cluster at the end", churn.is_one_cluster())
        checks.exactly("members that reply at the end", replies, members)
        epochs = {each.cluster.statistics().rotation.epoch for each in churn.processes}
        checks.exactly("key epochs", epochs, {rounds % 256})
        checks.note(f"{churn.counts['replies']} replies")
        checks.exactly("replies under another member's name", churn.counts["misnamed"], 0)
        for process in churn.processes:
            process.must_crash.set()


def resources():
    """Count this process's descriptors and threads. Trio keeps its idle workers for 10 s."""
    gc.collect()
    threads = [(task / "comm").read_text() for task in Path("/proc/self/task").iterdir()]
    own = [name for name in threads if not name.startswith("Trio")]
    return {"descriptors": len(list(Path("/proc/self/fd").iterdir())), "threads": len(own)}


@pytest.mark.usefixtures("many_descriptors", "without_logging")
def test_thirty_members_stay_one_cluster_and_no_reply_has_another_members_name(
    authority, checks, scale, seed
):
    rounds, before, began = scale(1, 20), resources(), time.monotonic()
    trio.run(run, authority, scale(5, 30), rounds, seed, checks)
    checks.note(f"{rounds} rounds in {time.monotonic() - began:.0f} s")
    for what, count in resources().items():
        checks.at_most("left", count - before[what], 0, what)
