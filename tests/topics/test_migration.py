"""A store of format 1 becomes one of format 2, wherever a kill interrupts that."""

import json
import shutil
import sqlite3
import zlib
from contextlib import closing
from pathlib import Path

import pytest

import ztransport as zt
from ztransport.topics import Topics
from ztransport.topics._stores import database
from ztransport.topics._stores.protocol import StorageError

STORED = Path(__file__).parents[1] / "compat" / "stored-0.17.0"
PARTITIONS = json.loads((STORED / "expected.json").read_text())["stores"]["partitions"]


@pytest.fixture
def store(tmp_path):
    return shutil.copytree(STORED / "killed", tmp_path / "store")


def contents(path):
    with closing(Topics(path, partitions=PARTITIONS)) as topics:
        found = {"epoch": topics.epoch}
        for partition in topics:
            names = partition._log.subscribers.names.values()
            offsets = {name.key: (name.offset, name.standing) for name in names}
            found[partition._log.label] = partition.read(partition.begin, 999), offsets
        return found


def query(path, sql, *values):
    with closing(sqlite3.connect(path / "topics.sqlite", isolation_level=None)) as connection:
        return connection.execute(sql, values).fetchall()


@pytest.mark.slow
def test_a_kill_before_any_statement_loses_nothing(store, tmp_path, monkeypatch):
    copies, connect = [], database._connect

    def copy_files(statement):
        # A kill leaves the files as they are, except the index of the write-ahead log.
        if not statement.startswith(("SELECT", "--")):
            target = tmp_path / f"killed-{len(copies)}"
            copies.append(shutil.copytree(store, target, ignore=shutil.ignore_patterns("*-shm")))

    def traced(uri):
        connection = connect(uri)
        connection.set_trace_callback(copy_files)
        return connection

    with monkeypatch.context() as patch:
        patch.setattr(database, "_connect", traced)
        whole = contents(store)
    assert any(messages and offsets for messages, offsets in [*whole.values()][1:])
    assert {query(copy, "PRAGMA user_version")[0] for copy in copies} == {(1,), (2,)}
    for copy in copies:
        assert contents(copy) == whole


def test_a_store_that_is_refused_keeps_its_format(store):
    (store / "checkpoint").write_bytes((1 << 40).to_bytes(8, "little"))
    with pytest.raises(zt.ConfigurationError, match="lost confirmed messages"):
        contents(store)
    query(store, "UPDATE states SET crc = crc + 1 WHERE id = 1")
    with pytest.raises(StorageError, match="damaged"):
        contents(store)
    assert query(store, "PRAGMA user_version") == [(1,)]


@pytest.mark.parametrize(("live", "warnings"), [([], 1), (["*"], 0)])
def test_the_first_start_names_the_topics_that_only_views_have_read(store, caplog, live, warnings):
    for key, text in query(store, "SELECT id, state FROM states WHERE id > 0"):
        text = json.dumps(json.loads(text) | {"is_viewed": True, "names": {}, "consumed": 0})
        crc = zlib.crc32(text.encode(), key)
        query(store, "UPDATE states SET crc = ?, state = ? WHERE id = ?", crc, text, key)
    for _ in range(2):
        Topics(store, partitions=PARTITIONS, live=live).close()
    assert caplog.text.count("--live") == warnings
