"""The command never continues silently after a fault of its storage."""

import shutil
import signal
import sqlite3
from contextlib import closing

import pytest
import trio

import ztransport as zt
from tests.support import roles
from tests.support.durability.site import broker_in
from tests.support.servers import PLAINTEXT
from tests.support.servers import refused as refused
from ztransport.pubsub import publish, subscribe

pytestmark = pytest.mark.slow

ORDERS = [b"order %d;" % number * 500 for number in range(30)]
PAGE_BYTES = 16 << 10
DATABASE, WAL = "topics.sqlite", "topics.sqlite-wal"


@pytest.fixture
def broker(tmp_path):
    with closing(broker_in(tmp_path)) as server:
        yield server
    print(server.log.read_text())


async def write(broker, orders=ORDERS):
    async with roles.client(broker.address, "shop") as peer:
        for order in orders:
            await publish(peer, "orders", order)


async def read(broker, count, **options):
    async with (
        roles.client(broker.address, "billing") as peer,
        subscribe(peer, "orders", **options) as orders,
    ):
        deliveries = await roles.take(orders, count)
        orders.acknowledge()
        return deliveries


async def read_payloads(broker, count, **options):
    return [delivery.payload for delivery in await read(broker, count, **options)]


async def write_and_stop(broker):
    """Leave the orders in the database file, without a WAL."""
    with broker.running():
        await write(broker)
        assert broker.kill(signal.SIGTERM) == 0


async def write_and_kill(broker):
    """Leave the orders in the WAL, with a checkpoint that covers them."""
    checkpoint = broker.disk.store / "checkpoint"
    with broker.running():
        await write(broker)
        before = checkpoint.read_bytes()
        await read(broker, 0)
        while checkpoint.read_bytes() == before:  # noqa: ASYNC110
            await trio.sleep(0.05)


def overwrite(path, offset, data):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def last_line(broker):
    log = broker.log.read_text()
    assert "Traceback" not in log
    assert log.splitlines()[-1].startswith("ztransport broker: ")
    return log.splitlines()[-1]


def refusal_of(broker):
    broker.launch()
    return broker.wait_ready(), last_line(broker)


async def test_a_full_disk_refuses_publishers_until_it_has_space_again(broker):
    with broker.running():
        await write(broker)
        broker.disk.begin("full")
        async with roles.client(broker.address) as peer:
            with pytest.raises(zt.Overloaded, match="full") as caught:
                await peer.request("publish", bytes(500_000), metadata={"topic": b"orders"})
        print(caught.value)
        assert caught.value.retry_safe
        assert await read_payloads(broker, 10) == ORDERS[:10]
        broker.disk.end("full")
        await write(broker, [b"tea"])
    with broker.running():
        assert await read_payloads(broker, 21) == [*ORDERS[10:], b"tea"]


async def test_a_failed_sync_confirms_nothing_and_ends_the_broker(broker):
    with broker.running():
        await write(broker)
        broker.disk.begin("broken")
        async with roles.client(broker.address) as peer:
            with pytest.raises(ConnectionError) as caught:
                await peer.request("publish", b"tea", metadata={"topic": b"orders"})
        print(repr(caught.value))
        assert not caught.value.retry_safe
        code, line = broker.wait(), last_line(broker)
    assert (code, "I/O error" in line) == (1, True)
    broker.disk.end("broken")
    with broker.running():
        assert await read_payloads(broker, 30) == ORDERS


@pytest.mark.parametrize(
    "damage", ["text", "other database", "later format", "cut short", "emptied", "deleted"]
)
async def test_a_file_that_is_foreign_or_incomplete_is_refused(broker, damage):
    await write_and_stop(broker)
    path = broker.disk.store / DATABASE
    if damage in ("other database", "deleted"):
        path.unlink()
    if damage in ("other database", "later format"):
        with closing(sqlite3.connect(path)) as database:
            database.executescript("CREATE TABLE other (a); PRAGMA user_version = 999")
    elif damage != "deleted":
        contents = {"text": b"text\n" * 999, "cut short": path.read_bytes()[:-PAGE_BYTES]}
        path.write_bytes(contents.get(damage, b""))
    code, line = refusal_of(broker)
    assert (code, str(broker.disk.store) in line) == (2, True)


async def test_a_torn_tail_of_the_wal_loses_nothing(broker):
    await write_and_kill(broker)
    path = broker.disk.store / WAL
    path.write_bytes(path.read_bytes() + path.read_bytes()[32 : PAGE_BYTES // 2])
    with broker.running():
        assert await read_payloads(broker, 30) == ORDERS


@pytest.mark.parametrize("is_missing", [True, False])
async def test_a_store_without_its_whole_wal_starts_only_in_a_new_epoch(broker, is_missing):
    await write_and_kill(broker)
    with broker.running():
        (first,) = await read(broker, 1)
    path = broker.disk.store / WAL
    if is_missing:
        path.unlink()
    else:
        overwrite(path, path.read_bytes().index(b"order 20;"), b"?")
    for _ in range(2):
        code, line = refusal_of(broker)
        assert (code, "checkpoint" in line) == (2, True)
    (broker.disk.store / "checkpoint").unlink()
    with broker.running():
        await write(broker, [b"tea"])
        gaps = []
        await read(broker, 1, position=first.position, on_gap=gaps.append)
    assert gaps == [None]


async def test_a_damaged_message_is_logged_and_becomes_a_gap(broker):
    await write_and_stop(broker)
    path, gaps = broker.disk.store / DATABASE, []
    path.write_bytes(path.read_bytes().replace(b"order 20;order", b"order 21;order"))
    with broker.running():
        assert await read_payloads(broker, 29, on_gap=gaps.append) == ORDERS[:20] + ORDERS[21:]
    assert gaps == [1]
    assert "damaged" in broker.log.read_text()


async def test_a_damaged_page_ends_the_broker(broker):
    await write_and_stop(broker)
    path = broker.disk.store / DATABASE
    overwrite(path, path.read_bytes().index(b"order 10;") // PAGE_BYTES * PAGE_BYTES, b"\xff" * 8)
    with broker.running():
        async with roles.client(broker.address, "billing") as peer:
            with pytest.raises(ConnectionError):
                await roles.drained(await peer.open_stream("subscribe", b"orders"))
        code, line = broker.wait(), last_line(broker)
    assert (code, str(broker.disk.store) in line) == (1, True)


async def test_a_position_that_is_newer_than_a_restored_directory_is_refused(broker, tmp_path):
    with broker.running():
        await write(broker, ORDERS[:10])
        await read(broker, 10)
        broker.kill(signal.SIGTERM)
    shutil.copytree(broker.disk.store, tmp_path / "backup")
    with broker.running():
        await write(broker, ORDERS[10:20])
        *_, last = await read(broker, 10)
    shutil.rmtree(broker.disk.store)
    shutil.copytree(tmp_path / "backup", broker.disk.store)
    with broker.running():
        await write(broker, [b"new"] * 15)
        with pytest.raises(zt.Rejected, match="checkpoint") as caught:
            await read(broker, 1, position=last.position)
        print(caught.value)


async def test_a_second_broker_is_refused_and_leaves_the_first_alone(broker, refused):
    with broker.running():
        error = await trio.to_thread.run_sync(
            refused, "broker", *PLAINTEXT, f"--data-dir={broker.disk.store}"
        )
        assert "another broker" in error
        await write(broker)
