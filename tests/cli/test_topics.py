"""`ztransport topics` lists lags and releases messages, at a broker and through a gateway."""

import json
from contextlib import asynccontextmanager
from functools import partial

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.commands import ztransport
from tests.support.servers import PLAINTEXT
from tests.support.waiting import until
from ztransport.cli._topic_summary import Subscriber, Topic, table
from ztransport.pubsub import publish, subscribe
from ztransport.topics import Topics

pytestmark = pytest.mark.slow


async def topics(address, *words):
    return await trio.to_thread.run_sync(partial(ztransport, "topics", address, *PLAINTEXT, *words))


async def listed(address, *words):
    done = await topics(address, "--json", *words)
    assert done.returncode == 0, done.stderr
    return {topic["topic"]: topic for topic in json.loads(done.stdout)}


def lags(topic):
    return {one["name"]: (one["state"], one["lag"]) for one in topic["subscribers"]}


@asynccontextmanager
async def site(**limits):
    """Yield two brokers, their gateway's address, and a client. The mailer lacks four orders."""
    async with (
        roles.broker(Topics(None, partitions=4, **limits), drain_timeout=0) as even,
        roles.broker(Topics(None, partitions=4, **limits), drain_timeout=0) as odd,
        roles.gateway(even.node.address, odd.node.address, partitions=4) as gateway,
        roles.client(address := gateway.node.address, "billing") as peer,
    ):
        async with roles.client(address, "mailer") as mailer, subscribe(mailer, "orders"):
            pass
        await until(lambda: not any(one.subscribers_count for one in [*even.topics, *odd.topics]))
        for number in range(4):
            await publish(peer, "orders", b"tea", partition=number)
        yield (even, odd), address, peer


async def test_lags_are_summed_over_partitions_and_brokers():
    async with site() as ((even, _), address, peer), subscribe(peer, "orders"):
        await publish(peer, "unread\x1b", b"milk", partition=1)
        found = await listed(address)
        assert lags(found["orders"]) == {"billing": ("connected", 4), "mailer": ("absent", 4)}
        assert found["orders"]["subscribers"][1]["lag_bytes"] == 12
        assert (found["orders"]["unread"], found["unread\x1b"]["unread"]) == (0, 1)
        assert lags((await listed(even.node.address))["orders"])["mailer"] == ("absent", 2)
        lines = (await topics(address)).stdout.splitlines()
    assert lines[0].split("\t")[:4] == ["TOPIC", "SUBSCRIBER", "LAG", "STATE"]
    assert [line.split("\t")[1:5] for line in lines[1:]] == [
        ["billing", "4", "connected", "12B"],
        ["mailer", "4", "absent", "12B"],
        ["-", "1", "unread", "-"],
    ]
    assert "\x1b" not in lines[3]


def test_a_terminal_gets_aligned_columns():
    mailer = Subscriber("mailer", "absent", False, 1_200, 3 << 19, 90)
    assert table([Topic("orders", 1 << 30, 0, 0, 0, [mailer])], is_aligned=True).splitlines() == [
        "TOPIC   SUBSCRIBER   LAG  STATE   LAG SIZE    IDLE  STORED",
        "orders  mailer      1200  absent    1.5MiB  1.5min  1.0GiB",
    ]


async def test_forgetting_a_name_keeps_the_messages_of_others():
    async with site() as (_, address, peer):
        assert lags((await listed(address, "orders", "--forget=mailer"))["orders"]) == {}
        async with subscribe(peer, "orders") as orders:
            assert len(await roles.take(orders, 4)) == 4


@pytest.mark.parametrize(
    ("words", "code", "cause"),
    [
        ("orders --forget=mailre", 1, "has no subscriber 'mailre'"),
        ("orders --forget=billing", 1, "stop it first"),
        ("order --forget=mailer", 1, "there is no topic 'order'"),
        ("--forget=mailer", 2, "need a topic"),
        ("--drop-unread", 2, "need a topic"),
    ],
)
async def test_a_mistake_changes_nothing_and_names_its_cause(words, code, cause):
    async with site() as (_, address, peer), subscribe(peer, "orders"):
        done = await topics(address, *words.split())
        assert (done.returncode, cause in done.stderr) == (code, True), done.stderr
        assert lags((await listed(address))["orders"]).keys() == {"billing", "mailer"}


@pytest.mark.parametrize(
    ("topic", "left"),
    [("*", []), ("reply-*", ["r*y", "ray"]), ("r*y", ["ray", "reply-1", "reply-2"])],
)
async def test_drop_unread_takes_a_name_or_else_a_pattern_and_spares_subscribers(topic, left):
    async with site() as (_, address, peer):
        for number, name in enumerate(["reply-1", "reply-2", "r*y", "ray"]):
            await publish(peer, name, b"", partition=number)
        done = await topics(address, topic, "--drop-unread", "--node-id=mailer")
        assert f"dropped {4 - len(left)} unread" in done.stderr
        found = await listed(address)
    assert [name for name in found if found[name]["unread"]] == left
    assert lags(found["orders"]) == {"mailer": ("absent", 4)}


async def test_the_other_brokers_are_listed_while_one_is_down():
    async with site() as ((_, odd), address, _):
        await odd.node.aclose()
        done = await topics(address, "--json")
    assert (done.returncode, "lacks 2 of 4 partitions" in done.stderr) == (1, True)
    assert lags(json.loads(done.stdout)[0]) == {"mailer": ("absent", 2)}


async def test_a_long_list_is_complete():
    async with roles.broker() as broker:
        for number in range(2_000):
            broker.topics.partition(b"%0200d" % number, {}).append([b""])
        assert len(await listed(broker.node.address)) == 2_000


@pytest.mark.usefixtures("no_grace_period")
async def test_a_node_without_a_listing_is_reported():
    async with zt.open_node(roles.LOOPBACK, cluster=roles.CLUSTER, node_id="a", tls=None) as node:
        done = await topics(node.address)
    assert (done.returncode, "lists no topics" in done.stderr) == (1, True)
