"""Kills servers and cuts their power at random moments, while clients keep a ledger."""

import random
import signal
from functools import partial

import trio

from tests.support import roles
from tests.support.durability import clients
from tests.support.durability.site import PARTITIONS, Site
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport.pubsub import subscribe

in_thread = partial(trio.to_thread.run_sync, abandon_on_cancel=True)


def run(folder, faults, seed, *, syncs=True, adds_broker=False):
    """Play the faults in a random order, and return the ledger.

    A fault is "kill", "early kill" (also during the next start), "gateway kill", "cut" (of the
    power), or "torn cut", which keeps some of the unsynced sectors. Without ``syncs``, the disks
    ignore each sync, and no subscriber reads before the faults are over. With ``adds_broker``, the
    gateways learn of the second broker only after the archive has subscribed, amid the first fault.
    """
    choices, ledger = random.Random(seed), clients.Ledger()
    with Site() as site:
        site.start(folder, listed=1 if adds_broker else 2)
        try:
            trio.run(
                _run, site, ledger, choices.sample(faults, len(faults)), choices, syncs, adds_broker
            )
        finally:
            ledger.is_over.set()
    return ledger


async def _run(site, ledger, faults, choices, syncs, adds_broker):
    gateways = [gateway.address for gateway in site.gateways]
    with trio.fail_after(HANG_SECONDS) as step:
        # The archive reads last, so it gets only what the disks have kept.
        async with roles.client(gateways[0], "archive") as peer, subscribe(peer, clients.TOPIC):
            pass
        if adds_broker:
            await _add_broker(site, faults.pop(), choices)
        async with trio.open_nursery() as subscribers:
            if syncs:
                subscribers.start_soon(clients.subscribe_async, ledger, gateways, "billing")
                subscribers.start_soon(
                    in_thread, clients.subscribe_blocking, ledger, gateways[0], "mail"
                )
            async with trio.open_nursery() as publishers:
                publishers.start_soon(clients.publish_async, ledger, gateways)
                publishers.start_soon(in_thread, clients.publish_blocking, ledger, gateways[1])
                if not syncs:
                    await _progress(ledger)
                    for broker in site.brokers:
                        broker.disk.begin("lazy")
                for fault in faults:
                    await _progress(ledger)
                    await trio.sleep(choices.uniform(0, 1.2))  # Offsets are stored once a second.
                    step.relative_deadline = HANG_SECONDS
                    await _suffer(site, fault, choices)
                await _progress(ledger)
                ledger.is_over.set()
            step.relative_deadline = HANG_SECONDS * (1 + len(faults) / 20)
            await clients.publish_last([broker.address for broker in site.brokers])
            # A broker that took the archive for a new name would now give it nothing.
            await clients.subscribe_async(ledger, gateways, "archive", start="latest")


async def _add_broker(site, fault, choices):
    """Restart the gateways with both brokers, and disturb the first one's copy of the names."""
    for gateway in site.gateways:
        await in_thread(gateway.kill, signal.SIGTERM)
        gateway.add_option(f"--broker={site.brokers[1].address}")
    await in_thread(site.gateways[0].start)
    await trio.sleep(choices.uniform(0, 0.02))
    await _suffer(site, "kill" if fault == "gateway kill" else fault, choices)
    await in_thread(site.gateways[1].start)


async def _progress(ledger):
    """Wait until each partition has confirmed further messages."""
    goals = [count + 10 for count in ledger.confirmed_counts]
    while any(ledger.confirmed_counts[n] < goals[n] for n in range(PARTITIONS)):  # noqa: ASYNC110
        await trio.sleep(0.05)


async def _suffer(site, fault, choices):
    server = choices.choice(site.gateways if fault == "gateway kill" else site.brokers)
    assert await in_thread(server.kill) == -signal.SIGKILL, server.log.read_text()
    if fault.endswith("cut"):
        await in_thread(server.disk.cut_power, choices if fault == "torn cut" else None)
    if fault == "early kill":
        await in_thread(server.launch)
        await in_thread(block_until, server.has_opened_store)
        await trio.sleep(choices.uniform(0, 0.01))
        await in_thread(server.kill)
    await in_thread(server.start)
