"""The files of a store: who can read them, what stays in them, and other programs that use them."""

import random
import shutil
import sqlite3
import stat
import subprocess
from contextlib import closing

import pytest

import ztransport as zt
from tests.support.partitions import consume, fill
from ztransport.topics import Topics
from ztransport.topics._stores import database, writer
from ztransport.topics._stores.database import PAGE_BYTES
from ztransport.topics._stores.protocol import StorageError
from ztransport.topics._topics import table_of
from ztransport.topics._upkeep import Upkeep


def connect(directory):
    return closing(sqlite3.connect(directory / "topics.sqlite", isolation_level=None))


def all_bytes(directory):
    return b"".join(path.read_bytes() for path in directory.iterdir())


@pytest.mark.parametrize(("before", "after"), [(0o644, 0o600), (0o660, 0o660)])
def test_a_restored_store_is_private_unless_it_is_for_a_group(on_disk, before, after):
    on_disk().close()
    for path in on_disk.directory.glob("[!.]*"):
        path.chmod(before)
    fill(on_disk().partition(b"t", {}), count=1)
    assert {stat.S_IMODE(path.stat().st_mode) for path in on_disk.directory.glob("[!.]*")} == {
        after
    }


@pytest.mark.slow
@pytest.mark.parametrize(("directory", "staged"), [("store", ""), (".", ".gitignore\n")])
def test_git_ignores_a_store_and_nothing_else(tmp_path, directory, staged):
    def git(*words):
        return subprocess.check_output(["git", "-C", tmp_path, *words], text=True)

    git("init", "--quiet")
    (tmp_path / "shop.py").touch()
    with closing(Topics(tmp_path / directory)):
        git("add", ".")
    assert git("ls-files") == f"{staged}shop.py\n"


def test_a_directory_that_begins_with_a_tilde_is_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(zt.ConfigurationError, match=r"whole path.*write /.*/~/queue"):
        Topics("~/queue")
    assert not [*tmp_path.iterdir()]


@pytest.mark.slow
async def test_a_deleted_message_is_gone_from_the_files_of_a_running_broker(on_disk):
    topics, chance = on_disk(retention=0, partitions=4), random.Random(0)
    upkeep = Upkeep(table_of(topics))
    for _ in range(400):
        topic = chance.choice([b"kept", b"deleted"])
        partition = topics.partition(topic, {"partition": b"%d" % chance.randrange(4)})
        partition.append([b"<%s message>" % topic * chance.choice([1, 9, 99, 3_000])])
        if topic == b"deleted" and chance.random() < 0.1:
            consume(partition, "billing")
            await upkeep.run()
    for number in range(4):
        consume(topics.partition(b"deleted", {"partition": b"%d" % number}), "billing")
    for _ in range(3):
        await upkeep.run()
    stored = (on_disk.directory / "topics.sqlite").read_bytes()
    pages = [stored[at : at + PAGE_BYTES] for at in range(0, len(stored), PAGE_BYTES)]
    # When SQLite moves rows between pages, it can leave a copy in the unused part of one.
    assert all(b"<kept message>" in page for page in pages if b"<deleted message>" in page)
    assert stored.count(b"<deleted message>") < stored.count(b"<kept message>") / 1_000
    assert not (on_disk.directory / "topics.sqlite-wal").stat().st_size


async def test_a_busy_broker_erases_deleted_messages_within_a_minute(on_disk, monkeypatch):
    monkeypatch.setattr(writer, "_ERASE_SECONDS", 5)
    topics = on_disk(retention=0)
    upkeep, partition = Upkeep(table_of(topics)), topics.partition(b"t", {})
    partition.append([b"Ada Lovelace"])
    consume(partition, "billing")
    for _ in range(6):
        partition.append([b"tea"])
        await upkeep.run()
    assert b"Lovelace" not in all_bytes(on_disk.directory)


@pytest.mark.parametrize("name", ["topics.sqlite", "topics.sqlite-wal"])
@pytest.mark.parametrize("is_replaced", [False, True])
async def test_nothing_is_confirmed_into_a_file_that_is_gone(on_disk, tmp_path, name, is_replaced):
    partition, path = on_disk().partition(b"t", {}), on_disk.directory / name
    path.rename(tmp_path / name)
    if is_replaced:
        shutil.copy(tmp_path / name, path)
    partition.append([b"tea"])
    with pytest.raises(zt.ConnectionLost):
        await partition.stored()
    assert isinstance(partition._table.store.failure.error, StorageError)


async def test_another_programs_lock_only_refuses_publishers(on_disk, monkeypatch):
    monkeypatch.setattr(database, "_SETTINGS", f"{database._SETTINGS}; PRAGMA busy_timeout = 0")
    partition = on_disk().partition(b"t", {})
    with connect(on_disk.directory) as other:
        other.execute("BEGIN IMMEDIATE")
        consume(partition, "billing")
        partition.append([b"refused"])
        with pytest.raises(zt.Overloaded, match="locked"):
            await partition.stored()
    partition.append([b"tea"])
    await partition.stored()
    partition = on_disk().partition(b"t", {})
    assert (partition.read(0, 9), partition.absent_count) == ([b"tea"], 1)


@pytest.mark.slow
async def test_a_forgotten_query_leaves_room_to_empty_the_write_ahead_log(on_disk, monkeypatch):
    def free_bytes(_):
        return (120 << 20) - sum(path.stat().st_size for path in on_disk.directory.iterdir())

    monkeypatch.setattr(writer.Writer, "_free_bytes", free_bytes)
    monkeypatch.setattr(writer, "_RESERVE_BYTES", 16 << 20)
    topics = on_disk(retention=0)
    upkeep, partition = Upkeep(table_of(topics)), topics.partition(b"t", {})

    async def publish_and_consume(count):
        for _ in range(count):
            assert partition.append([bytes(1 << 20)])
            await partition.stored()
            consume(partition, "billing")
            await upkeep.run()

    with connect(on_disk.directory) as other:
        other.execute("BEGIN")
        other.execute("SELECT * FROM store").fetchall()
        with pytest.raises(zt.Overloaded, match="backup or a query"):
            await publish_and_consume(120)
        assert free_bytes(None) > (on_disk.directory / "topics.sqlite-wal").stat().st_size
    await upkeep.run()
    await publish_and_consume(3)
    assert free_bytes(None) > 100 << 20


def test_a_name_writes_only_its_own_row(on_disk):
    partition = on_disk().partition(b"t", {})
    for name in "abcdefgh":
        consume(partition, name)
    partition.append([b"tea"])
    connection = partition._table.store._database.writer
    with partition.subscribe("a") as subscription:
        before = connection.total_changes
        partition.acknowledge(subscription, 1)
    assert connection.total_changes - before == 3  # The name, its partition and the store.
