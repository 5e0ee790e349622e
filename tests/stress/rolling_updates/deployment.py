"""Redeploys a broker continuously while clients call it through a gateway."""

from __future__ import annotations

import collections
import itertools
import random
from collections.abc import Mapping
from typing import Any

import trio

import ztransport
from tests.support.addresses import endpoint
from tests.support.checks import Finding
from ztransport import certs
from ztransport.gateway import open_gateway
from ztransport_bench.host.tcp_relay import TcpRelay

__all__ = ["deployment"]

CLUSTER = "deployment"
CALLERS = 400
DEPLOY_EVERY_S = 1.5
WORK_S_MAX = 0.3
TIMEOUTS_S = (0.15, 5.0)
"""Each call picks one of these timeouts. The short one cancels about half of its calls."""
REPLIES_PER_SECOND_MIN = 1_000


class Service:
    """One address that leads to the newest broker, as a Kubernetes Service does."""

    def __init__(self, relay: TcpRelay) -> None:
        self.deployed = 0
        self._relay = relay

    async def deploy(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Repeatedly start a broker, route new connections to it, and shut down its predecessor."""
        leave = trio.Event()
        async with trio.open_nursery() as nursery:
            while True:
                old, leave = leave, trio.Event()
                await nursery.start(self._broker, leave)
                if self.deployed == 1:
                    task_status.started()
                old.set()
                await trio.sleep(DEPLOY_EVERY_S)

    async def _broker(
        self, leave: trio.Event, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        async with ztransport.open_node(
            "127.0.0.1:0", cluster=CLUSTER, node_id="broker", tls=None
        ) as node:
            node.handle("work", _work)
            self._relay.upstream = endpoint(node.address)
            self.deployed += 1
            task_status.started()
            await leave.wait()


async def _work(message: ztransport.Message) -> bytes:
    await trio.sleep(random.random() * WORK_S_MAX)
    return b"reply to " + message.payload


async def _call_until(peer: Any, name: bytes, end: float, found: collections.Counter[str]) -> None:
    """Call until ``end`` with random timeouts, and count whether each reply matches its request."""
    for number in itertools.count():
        if trio.current_time() > end:
            return
        request = b"%s, request %d" % (name, number)
        with trio.move_on_after(random.choice(TIMEOUTS_S)) as scope:
            try:
                reply = await peer.request("work", request, timeout=None)
                found["right" if reply == b"reply to " + request else "wrong"] += 1
            except ztransport.Error as error:
                found[type(error).__name__] += 1
        found["given up"] += scope.cancelled_caught


async def _serve(
    found: collections.Counter[str], tls: ztransport.TLSConfig, relay: TcpRelay, seconds: int
) -> int:
    service = Service(relay)
    async with trio.open_nursery() as nursery:
        await nursery.start(service.deploy)
        node: Mapping[str, Any] = {"cluster": CLUSTER, "accept": "permissive", "dial": "plaintext"}
        async with (
            open_gateway(
                "127.0.0.1:0", brokers=[relay.address], node_id="gateway", tls=tls, **node
            ) as gateway,
            ztransport.open_node(None, cluster=CLUSTER, node_id="plain", tls=None) as plain,
            ztransport.open_node(None, cluster=CLUSTER, node_id="tls", tls=tls) as encrypted,
            trio.open_nursery() as callers,
        ):
            peers = [await client.connect(gateway.node.address) for client in (plain, encrypted)]
            end = trio.current_time() + seconds
            for number in range(CALLERS):
                callers.start_soon(
                    _call_until, peers[number % 2], b"caller %d" % number, end, found
                )
            for second in range(0, seconds, 10):
                print(f"{second} of {seconds} s: {found['right']} right, {found['wrong']} wrong")
                await trio.sleep(min(10, seconds))
        nursery.cancel_scope.cancel()
    return service.deployed


def deployment(seconds: int) -> list[Finding]:
    """Check that every reply matches its request while brokers are replaced."""
    leaf = certs.create_authority(CLUSTER).issue(["127.0.0.1"])
    tls = ztransport.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    found: collections.Counter[str] = collections.Counter()
    with TcpRelay(("127.0.0.1", 0)) as relay:  # `Service` sets the real target
        deployed = trio.run(_serve, found, tls, relay, seconds)
    what = f"{deployed} deployments behind a gateway, {CALLERS} callers"
    right, wrong = found["right"], found["wrong"]
    figures: dict[str, object] = dict(found)
    others = {name: count for name, count in found.items() if name not in ("right", "wrong")}
    least = REPLIES_PER_SECOND_MIN * seconds
    return [
        Finding(f"{what}: some replies were correct", met=right > 0),
        Finding("their number", str(right), f"at least {least}", right >= least, is_count=False),
        Finding(f"{what}: wrong replies", f"{wrong} ({others})", "0", wrong == 0, figures),
    ]
