"""The store's format, and what it keeps across a restart."""

import sqlite3
import stat
from contextlib import closing

import pytest

import ztransport as zt
from tests.support import roles
from tests.support.partitions import consume, fill
from ztransport._broker.wire import OFFSET_MAX
from ztransport.pubsub import publish
from ztransport.topics import Topics
from ztransport.topics._stores.protocol import StorageError
from ztransport.topics._topics import table_of
from ztransport.topics._upkeep import Upkeep


def edit(opener, script):
    """Store three messages and a name, and run SQL on the closed store."""
    topics = opener()
    fill(partition := topics.partition(b"t", {}), count=3)
    consume(partition, "billing", 1)
    topics.close()
    with closing(sqlite3.connect(opener.directory / "topics.sqlite")) as database:
        database.executescript(script)


def test_only_the_owner_can_read_the_store(on_disk):
    fill(on_disk().partition(b"t", {}), count=1)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in on_disk.directory.iterdir()}
    assert set(modes.values()) == {0o600}
    assert stat.S_IMODE(on_disk.directory.stat().st_mode) == 0o700


def test_a_later_format_is_refused_by_name_and_left_unchanged(on_disk):
    edit(on_disk, "PRAGMA user_version = 3")
    before = (on_disk.directory / "topics.sqlite").read_bytes()
    with pytest.raises(zt.ConfigurationError, match="topics.sqlite has the format 3.* format 2"):
        on_disk()
    assert (on_disk.directory / "topics.sqlite").read_bytes() == before


@pytest.mark.parametrize(
    "script",
    [
        """UPDATE names SET record = replace(record, '"billing",1', '"billing",3')""",
        "UPDATE partitions SET record = replace(record, ',1,', ',3,')",
        "DELETE FROM names",
        "DELETE FROM partitions",
        "DELETE FROM batches WHERE key = (SELECT max(key) FROM batches)",
    ],
)
def test_a_changed_offset_or_a_missing_row_is_noticed_at_the_start(on_disk, script):
    edit(on_disk, script)
    with pytest.raises(StorageError, match="damaged"):
        on_disk()


@pytest.mark.parametrize(
    "change", ["DELETE FROM batches", "UPDATE batches SET count = 2", "UPDATE batches SET data = 1"]
)
def test_a_damaged_batch_is_logged_and_the_others_stay_readable(on_disk, caplog, change):
    edit(on_disk, f"{change} WHERE key & 7 = 2")
    partition = on_disk().partition(b"t", {})
    assert [len(partition.read(offset, 9)) for offset in range(3)] == [1, 0, 1]
    assert caplog.text.count("offsets 1 to 1 are lost") == 1
    assert consume(partition, "billing") == 2


def test_a_backup_of_a_running_store_opens_in_a_new_epoch(on_disk, tmp_path):
    topics = on_disk()
    fill(partition := topics.partition(b"t", {}), count=3)
    consume(partition, "billing", 1)
    with closing(sqlite3.connect(on_disk.directory / "topics.sqlite")) as database:
        database.execute("VACUUM INTO ?", [str(tmp_path / "topics.sqlite")])
    with closing(Topics(tmp_path)) as restored:
        partition = restored.partition(b"t", {})
        assert (consume(partition, "billing"), len(partition.read(0, 9))) == (1, 3)
        assert restored.epoch != topics.epoch == on_disk().epoch


def test_a_partition_refuses_messages_beyond_its_last_offset(on_disk):
    topics = on_disk()
    table_of(topics)._origin = OFFSET_MAX - 1
    assert topics.partition(b"t", {}).append([b"last"]) == 1
    partition = on_disk().partition(b"t", {})
    assert partition.read(OFFSET_MAX - 1, 9) == [b"last"]
    with pytest.raises(zt.LimitExceeded, match="all its offsets"):
        partition.append([b"more"])


def test_partitions_shrink_only_when_read_and_added_ones_wait_for_the_readers(on_disk):
    topics = on_disk(partitions=2)
    consume(topics.partition(b"t", {"partition": b"0"}), "billing")
    topics.partition(b"t", {"partition": b"1"}).append([b"unread"])
    with pytest.raises(zt.ConfigurationError, match="start with --partitions 2"):
        on_disk(partitions=1)
    consume(on_disk(partitions=2).partition(b"t", {"partition": b"1"}), "worker")
    assert len(list(on_disk(partitions=1))) == 1
    added = on_disk(partitions=2).partition(b"t", {"partition": b"1"})
    assert (added.end, list(added._log.subscribers.names)) == (1, ["billing"])


def test_a_declaration_that_was_never_used_goes_with_its_option(on_disk):
    consume(on_disk(subscribers={"t": ["billing", "misspelt"]}).partition(b"t", {}), "billing")
    assert list(on_disk().partition(b"t", {})._log.subscribers.names) == ["billing"]


@pytest.mark.slow
async def test_the_file_shrinks_once_most_of_it_is_unused(on_disk):
    topics = on_disk(retention=0)
    partition, table = topics.partition(b"t", {}), table_of(topics)
    fill(partition, 1 << 20, 30)
    consume(partition, "billing")
    upkeep = Upkeep(table)
    for _ in range(20):
        await upkeep.run()
    assert (on_disk.directory / "topics.sqlite").stat().st_size < 17 << 20


async def test_a_program_opens_its_directory_again_once_its_broker_has_ended(tmp_path):
    for offset in range(2):
        async with roles.served(Topics(tmp_path)) as (broker, peer):
            assert await publish(peer, "t", b"tea") == offset
            with pytest.raises(zt.ConfigurationError, match="another broker uses"):
                Topics(tmp_path)
    broker.topics.close()
    with pytest.raises(zt.ConfigurationError, match="closed"):
        async with roles.broker(broker.topics):
            pass


def test_a_subscriber_without_a_name_is_not_stored_and_so_cannot_outlast_a_crash(on_disk):
    with (
        on_disk().partition(b"t", {}).subscribe(),
        closing(sqlite3.connect(on_disk.directory / "topics.sqlite")) as database,
    ):
        assert database.execute("SELECT * FROM names").fetchall() == []
