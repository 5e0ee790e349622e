"""`ztransport topics` lists, inspects and changes topics, at a broker and through a gateway."""

import base64
import json
import os
import socket
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from functools import partial

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.commands import ztransport
from tests.support.servers import PLAINTEXT
from tests.support.waiting import HANG_SECONDS, until
from ztransport.cli._topic_admin import Admin
from ztransport.cli._topic_summary import Subscriber, Topic, summarise, table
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


def nobody_reads(brokers):
    return not any(one.subscribers_count for broker in brokers for one in broker.topics)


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
        await until(lambda: nobody_reads([even, odd]))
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
    mailer = Subscriber(
        "mailer", "absent", False, 1_200, 3 << 19, 90, {"web1:7": [0, 1], "web2:8": []}
    )
    assert table([Topic("orders", 1 << 30, 0, 0, 0, [mailer])], is_aligned=True).splitlines() == [
        "TOPIC   SUBSCRIBER   LAG  STATE   LAG SIZE    IDLE  STORED  READERS",
        "orders  mailer      1200  absent    1.5MiB  1.5min  1.0GiB  web1:7=0,1 web2:8=idle",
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
        ("--delete", 2, "need a topic"),
        ("orders --purge", 1, "'billing' is connected to 'orders': stop it first"),
        ("orders --delete", 1, "stop it first"),
        ("orders --move=billing --at=latest", 1, "stop it first"),
        ("orders --move=mailre --at=latest", 1, "has no subscriber 'mailre'"),
        ("orders --move=mailer --at=@mailre", 1, "has no subscriber 'mailre'"),
        ("orders --move=mailer --at=1:2", 1, "give one from 0 to 1"),
        ("orders --move=mailer --at=4:0", 1, "partition 4 is not among"),
    ],
)
async def test_a_mistake_changes_nothing_and_names_its_cause(words, code, cause):
    async with site() as (_, address, peer), subscribe(peer, "orders"):
        done = await topics(address, *words.split())
        assert (done.returncode, cause in done.stderr) == (code, True), done.stderr
        found = lags((await listed(address))["orders"])
        assert found == {"billing": ("connected", 4), "mailer": ("absent", 4)}


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        ("--move=mailer", "needs --at"),
        ("--purge --at=1h", "only with --peek or --move"),
        ("--peek=1 --delete", "not both"),
        ("--peek=0", "at least 1"),
        ("--peek=1 --at=2027-01-09T18:00", "with a zone"),
        *((f"--peek=1 --at={text}", "PARTITION:OFFSET") for text in ("17", "1:05", "-1h", "@")),
    ],
)
def test_an_unclear_command_is_refused_before_it_connects(words, cause):
    done = ztransport("topics", "127.0.0.1:1", "orders", *PLAINTEXT, *words.split())
    assert (done.returncode, cause in done.stderr) == (2, True), done.stderr


async def peeked(address, *words):
    done = await topics(address, "orders", "--json", *words)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


async def test_a_peek_shows_the_messages_at_each_kind_of_place_and_changes_nothing():
    async def places(*words):
        return [(one["partition"], one["offset"]) for one in await peeked(address, *words)]

    async with site() as (_, address, peer):
        between = datetime.now(UTC).isoformat()
        await publish(peer, "orders", b"milk", partition=1)
        first = [(0, 0), (1, 0), (2, 0), (3, 0)]
        assert await places("--peek=1") == await places("--peek=1", "--at=@mailer") == first
        assert await places("--peek=9", "--at=1 hour") == sorted([*first, (1, 1)])
        assert await places("--peek=9", "--at=1:0") == [(1, 0), (1, 1)]
        assert await places("--peek=9", f"--at={between}") == [(1, 1)]
        assert await places("--peek=9", "--at=latest") == []
        assert lags((await listed(address))["orders"]) == {"mailer": ("absent", 5)}


async def test_a_payload_stays_one_line_of_text_and_is_exact_in_json():
    payloads = ["tée".encode(), b"", b"\x1b[2J\n\t\xff\\xff" + "\u202e\x9b".encode()]
    async with roles.served(drain_timeout=0) as (broker, peer):
        await roles.publish(peer, b"orders", payloads)
        lines = (await topics(broker.node.address, "orders", "--peek=3")).stdout.splitlines()
        found = await peeked(broker.node.address, "--peek=3")
    assert [line.split("\t")[1::2] for line in lines] == [
        ["0:0", "tée"],
        ["0:1", ""],
        ["0:2", r"\x1b[2J\n\t\xff\\xff\u202e\x9b"],
    ]
    assert [one["payload"] for one in found] == ["tée", "", None]
    assert [base64.b64decode(one["base64"]) for one in found] == payloads


async def test_a_name_moves_forwards_and_back_and_no_other_moves():
    async with site(retention=60) as (brokers, address, peer):
        async with subscribe(peer, "orders"):
            pass
        await until(lambda: nobody_reads(brokers))
        for place, lag, text in [
            ("1:1", 3, "1 partition: it will skip 1 message and repeat 0"),
            ("latest", 0, "4 partitions: it will skip 3 messages and repeat 0"),
            ("@billing", 4, "it will skip 0 messages and repeat 4"),
        ]:
            done = await topics(address, "orders", "--move=mailer", f"--at={place}", "--json")
            assert (done.returncode, text in done.stderr) == (0, True), done.stderr
            (found,) = json.loads(done.stdout)
            assert lags(found) == {"billing": ("absent", 4), "mailer": ("absent", lag)}


async def test_a_purge_keeps_the_names_and_a_deletion_leaves_nothing():
    async with site(retention=60) as (_, address, peer):
        await publish(peer, "other", b"soup")
        assert lags((await listed(address, "orders", "--purge"))["orders"]) == {
            "mailer": ("absent", 0)
        }
        await publish(peer, "orders", b"milk", partition=3)
        assert [one["payload"] for one in await peeked(address, "--peek=9")] == ["milk"]
        done = await topics(address, "orders", "--delete")
        assert (done.returncode, done.stderr) == (0, "deleted 1 message\n")
        assert list(await listed(address)) == ["other"]


async def test_a_deletion_refuses_a_name_that_would_match_others_when_it_is_repeated():
    async with roles.served(drain_timeout=0) as (broker, peer):
        address = broker.node.address
        for name in "r*y", "ray":
            await publish(peer, name, b"")
        assert "write 'r[*]y'" in (await topics(address, "r*y", "--delete")).stderr
        assert [(await topics(address, "r[*]y", "--delete")).returncode for _ in "12"] == [0, 1]
        assert list(await listed(address)) == ["ray"]


@pytest.mark.parametrize("verb", ["--purge", "--delete", "--move=mailer --at=latest"])
async def test_without_the_right_to_a_name_nothing_changes(verb):
    async with (
        roles.broker(drain_timeout=0) as broker,
        roles.gateway(broker.node.address, gateways=["admin"]) as gateway,
    ):
        address = gateway.node.address
        for name in "billing", "mailer":
            async with roles.client(address, name) as peer, subscribe(peer, "orders"):
                await publish(peer, "orders", b"tea")
        await until(lambda: nobody_reads([broker]))
        done = await topics(address, "orders", *verb.split(), "--node-id=billing")
        assert (done.returncode, "NotAuthorized" in done.stderr) == (1, True)
        assert await roles.lags(broker) == {"billing": 2, "mailer": 2}
        await listed(address, "orders", *verb.split(), "--node-id=admin")
        assert not (await roles.lags(broker)).get("mailer")


@pytest.mark.parametrize("verb", ["--purge", "--delete", "--move=mailer --at=latest"])
async def test_a_change_names_the_partitions_that_it_has_missed_and_can_be_repeated(verb):
    async with site() as ((even, odd), address, _):
        await odd.node.aclose()
        done = await topics(address, "orders", *verb.split())
        assert done.returncode == 1
        assert f"lacks 2 of 4 partitions (1, 3): the broker at {odd.node.address}" in done.stderr
        assert not (await roles.lags(even)).get("mailer")
        async with (
            roles.broker(Topics(None, partitions=4), drain_timeout=0) as back,
            roles.gateway(even.node.address, back.node.address, partitions=4) as gateway,
            roles.client(gateway.node.address, "mailer") as peer,
        ):
            async with subscribe(peer, "orders", partition=1):
                await publish(peer, "orders", b"tea", partition=1)
            await until(lambda: nobody_reads([back]))
            await listed(gateway.node.address, "orders", *verb.split())
            assert not (await roles.lags(back)).get("mailer")


async def test_a_partition_that_has_moved_to_another_broker_is_not_mistaken_for_the_new_one():
    async with (
        roles.served(Topics(None, partitions=2), drain_timeout=0) as (first, old_peer),
        roles.served(Topics(None, partitions=2), drain_timeout=0) as (second, new_peer),
        roles.gateway(first.node.address, second.node.address, partitions=2) as gateway,
    ):
        await publish(old_peer, "orders", b"old", partition=1)
        await publish(new_peer, "orders", b"new", partition=1)
        found = await peeked(gateway.node.address, "--peek=9", "--at=1:0")
        assert [one["payload"] for one in found] == ["new"]
        done = await topics(gateway.node.address, "orders", "--delete")
        assert (done.returncode, "that broker's own address" in done.stderr) == (1, True)
        assert "the broker of partition 0 still has partitions (1)" in done.stderr
        assert await listed(first.node.address, "orders", "--delete") == {}
        assert await listed(gateway.node.address) == {}


async def test_a_moved_partition_that_a_deletion_leaves_empty_is_no_problem():
    async with (
        roles.served(Topics(None, partitions=2), drain_timeout=0) as (first, peer),
        roles.broker(Topics(None, partitions=2)) as second,
        roles.gateway(first.node.address, second.node.address, partitions=2) as gateway,
    ):
        await publish(peer, "orders", b"old", partition=0)
        await publish(peer, "orders", b"old", partition=1)
        async with peer.open_stream(
            "topics", b"orders", metadata={"verb": b"drop", "partition": b"1"}
        ) as dropping:
            await roles.drained(dropping)
        assert await listed(gateway.node.address, "orders", "--delete") == {}


async def test_the_list_shows_each_replicas_partitions_and_a_seat_refuses_a_move(monkeypatch):
    monkeypatch.setattr("ztransport.cli._topic_verbs.SEAT_SECONDS", 0.1)
    async with roles.broker(Topics(None, partitions=2)) as broker:
        address = broker.node.address
        async with (
            roles.client(address, "billing") as peer,
            subscribe(peer, "orders", shared=True),
        ):
            (billing,) = (await listed(address))["orders"]["subscribers"]
            done = await topics(address, "orders", "--move=billing", "--at=earliest")
    assert billing["readers"] == {f"{socket.gethostname()}:{os.getpid()}": [0, 1]}
    assert (done.returncode, "stop it first" in done.stderr) == (1, True)


async def test_a_command_waits_for_a_replica_that_is_about_to_lose_its_seat(monkeypatch):
    async def forget():
        results.append(await topics(broker.node.address, "orders", "--forget=billing"))

    async def refresh(admin):
        looks.append(True)
        await real_refresh(admin)

    results, looks, real_refresh = [], [], Admin.refresh
    monkeypatch.setattr(Admin, "refresh", refresh)
    monkeypatch.setattr("ztransport.cli._topic_verbs.SEAT_SECONDS", HANG_SECONDS)
    async with (
        roles.broker() as broker,
        roles.client(broker.node.address, "billing") as peer,
        trio.open_nursery() as tasks,
        subscribe(peer, "orders", shared=True),
    ):
        tasks.start_soon(forget)
        await until(lambda: looks)
    assert (results[0].returncode, results[0].stderr) == (0, "forgot 'billing' in 1 partition\n")


def test_a_replica_without_a_partition_is_listed():
    entry = {"name": "billing", "state": "connected", "declared": False, "idle_seconds": 0}
    entry |= {"lag": 0, "lag_bytes": 0, "reader": "a:1", "replicas": ["a:1", "b:2"]}
    row = {"topic": "orders", "partition": 0, "is_routed": True, "subscribers": [entry]}
    (topic,) = summarise([row | dict.fromkeys(["bytes", "unread", "views", "idle_seconds"], 0)])
    assert topic.subscribers[0].readers == {"a:1": [0], "b:2": []}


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
