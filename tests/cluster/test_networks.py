"""Membership on networks that are set up wrongly: addresses, lost UDP, balancers and IPv6."""

import socket
from contextlib import AsyncExitStack
from itertools import chain, repeat

import pytest

from tests.support.balancer import balancer
from tests.support.ipv6 import needs_ipv6
from tests.support.members import join, member, names, open_node, warnings
from tests.support.waiting import until
from ztransport._cluster import base

pytestmark = pytest.mark.slow

TRANSPORTS = pytest.mark.parametrize("transport", ["udp", "tcp"])


async def warned(caplog, words):
    await until(lambda: any(words in line for line in warnings(caplog)))


@TRANSPORTS
async def test_a_member_at_another_nodes_address_is_reported_and_stays(caplog, transport):
    async with (
        open_node("bob") as bob,
        member("ada", transport=transport) as ada,
        member("cyd", ada.node.address, advertise=bob.address, transport=transport),
    ):
        await warned(caplog, f"ada: member cyd advertises {bob.address}, but node bob answers")
        assert names(ada) == ["ada", "cyd"]


@TRANSPORTS
async def test_a_member_that_can_only_dial_out_is_reported_and_stays(caplog, transport):
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        closed = f"127.0.0.1:{bound.getsockname()[1]}"
        async with (
            member("ada", transport=transport) as ada,
            member("cyd", ada.node.address, advertise=closed, transport=transport),
        ):
            await warned(caplog, f"advertised address {closed} fail: cannot be reached")
            assert names(ada) == ["ada", "cyd"]


async def test_a_member_that_only_tcp_reaches_is_reported_and_its_check_is_closed(caplog):
    async with (
        member("ada") as ada,
        balancer(lambda: cyd.address) as published,
        open_node("cyd", advertise=published) as cyd,
        join(cyd, ada.node.address) as view,
    ):
        await warned(caplog, f"ada: member cyd at {published} answers only over TCP")
        await warned(caplog, f"cyd: member ada at {ada.node.address} answers only over TCP")

        def dialled():
            return ada.statistics().streams + view.statistics().streams

        await until(lambda: ada.node.statistics().connections == dialled())


@TRANSPORTS
async def test_healthy_members_cause_no_warning(caplog, transport):
    async with (
        member("ada", transport=transport) as ada,
        member("bob", ada.node.address, transport="tcp"),
        member("cyd", ada.node.address),
    ):
        await until(lambda: ada.statistics().probes > 20)
        assert warnings(caplog) == []


async def test_a_loopback_address_with_a_seed_elsewhere_is_reported_at_the_start(caplog):
    # The kernel refuses to send to this address, so nothing leaves the machine.
    async with member("ada", "255.255.255.255:9") as ada:
        await warned(caplog, f"but it advertises the loopback address {ada.own.address}")


async def test_a_seed_that_leads_back_is_reported_and_dialled_until_it_leads_on(
    caplog, monkeypatch
):
    monkeypatch.setattr(base, "ALONE_SECONDS", 3)
    async with open_node("ada") as node, member("bob") as bob:
        target = node.address
        async with balancer(lambda: target) as seed, join(node, seed) as ada:
            await warned(caplog, "A seed leads back to this member itself")
            target = bob.node.address
            await until(lambda: names(ada) == names(bob) == ["ada", "bob"])


async def test_g_58_pairs_that_a_balancer_has_formed_merge():
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(open_node(name)) for name in "abcd"]
        views = []
        for index, node in enumerate(nodes):
            targets = chain([nodes[index ^ 1].address], repeat(nodes[index ^ 2].address))
            seed = await stack.enter_async_context(balancer(targets.__next__))
            views.append(await stack.enter_async_context(join(node, seed)))
        await until(lambda: all(len(view.members) == 4 for view in views))


@needs_ipv6
@pytest.mark.parametrize("is_ipv4_taken", [False, True])
async def test_on_the_ipv6_wildcard_udp_takes_both_families_if_it_can(is_ipv4_taken):
    async with open_node("ada", "[::]:0", advertise="[::1]:1") as node:
        port = int(node.address.rpartition(":")[2])
        with socket.socket(type=socket.SOCK_DGRAM) as ipv4:
            if is_ipv4_taken:
                ipv4.bind(("127.0.0.1", port))
            async with join(node) as ada:
                with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as ipv6:
                    ipv6.sendto(b"hello", ("::1", port))
                ipv4.sendto(b"hello", ("127.0.0.1", port))
                expected = 1 if is_ipv4_taken else 2
                await until(lambda: ada.statistics().datagrams_received == expected)
