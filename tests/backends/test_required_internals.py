"""The private parts that safe mode reads too are self-tested."""

import asyncio

import anyio
import anyio.lowlevel
import pytest
import trio

from tests.support.backends import AsyncioBackend, TrioBackend, open_node
from ztransport._backends import safe_mode


class RenamedGroup:
    """A task group of a later asyncio."""


@pytest.fixture(autouse=True)
def in_safe_mode(monkeypatch):
    monkeypatch.setenv(safe_mode.VARIABLE, "1")
    safe_mode.warn_of_failed_self_test.cache_clear()


def open_two_nodes(backend):
    async def main():
        await anyio.lowlevel.checkpoint()
        async with open_node(backend):
            pass

    backend.run(main)
    backend.run(main)


@pytest.mark.parametrize("backend", [TrioBackend(), AsyncioBackend()], ids=["trio", "asyncio"])
def test_the_self_tests_pass(backend, caplog):
    open_two_nodes(backend)
    assert not caplog.records


def test_a_changed_task_group_causes_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(asyncio, "TaskGroup", RenamedGroup)
    open_two_nodes(AsyncioBackend())
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "asyncio" in record.message


def test_a_changed_nursery_causes_one_warning(monkeypatch, caplog):
    original = trio.Nursery.__init__

    def with_another_flag(nursery, *arguments, **keywords):
        original(nursery, *arguments, **keywords)
        nursery._parent_waiting_in_aexit = 0

    monkeypatch.setattr(trio.Nursery, "__init__", with_another_flag)
    open_two_nodes(TrioBackend())
    (record,) = caplog.records
    assert record.levelname == "WARNING"
    assert "Trio" in record.message
