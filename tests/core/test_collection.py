"""The extension's classes take part in garbage collection, so no cycle through them leaks."""

import gc
import re
import weakref

import pytest

import ztransport as zt
from tests.support import tree
from tests.support.backends import every_backend, pair
from tests.support.replicas import replicas
from ztransport import _ztransport

HAS_GC = 1 << 14
"""The flag ``Py_TPFLAGS_HAVE_GC`` of a type."""

UNTRACKED = {"Message"}
"""Tracking would double the cost of a message. Its own test shows that it needs none."""

SOURCE = re.sub(
    "//.*", "", "".join(path.read_text() for path in (tree.ROOT / "rust/py/src").rglob("*.rs"))
)
CLASSES = re.findall(r"#\[pyclass.*\n(?:#.*\n)*(?:pub\S* )?struct (\w+)", SOURCE)


def holds_objects(name, seen=()):
    """Whether a Rust type of this name has a field with a Python object, at any depth."""
    definition = rf"^(?:pub\S* )?(?:struct|enum|type) {name}\b(?:[^\n]*;$|.*?^}})"
    fields = "".join(re.findall(definition, SOURCE, re.MULTILINE | re.DOTALL))
    names = set(re.findall(r"\b[A-Z]\w+", fields)) - {name, *seen}
    is_direct = bool(names & {"Py", "PyErr", "PyResult"})
    return is_direct or any(holds_objects(each, (*seen, name, *names)) for each in names)


def test_every_class_that_holds_python_objects_is_traversed():
    methods = dict(
        re.findall(r"^#\[pymethods\]\nimpl (\w+) (.*?)^}", SOURCE, re.MULTILINE | re.DOTALL)
    )
    holders = set(filter(holds_objects, CLASSES))
    assert {"Tally", "Raised", "Inbox"} <= holders
    assert "LoopLock" in set(CLASSES) - holders
    assert {name for name in holders if "fn __traverse__" not in methods[name]} == UNTRACKED
    for name in (holders - UNTRACKED) & set(vars(_ztransport)):
        assert getattr(_ztransport, name).__flags__ & HAS_GC, name


class Text(str):
    """A subject that can refer back to the object that holds it."""

    __slots__ = ("__weakref__", "holder")


@every_backend
async def test_nothing_that_a_message_holds_takes_an_attribute_that_could_form_a_cycle(backend):
    async with pair(backend) as (server, peer), server.subscribe("events") as events:
        await peer.send("events", b"tea")
        message = await anext(events)
        for held in (message, message.peer, message.subject, message.payload):
            with pytest.raises(AttributeError):
                held.holder = message


@every_backend
@pytest.mark.parametrize("kind", ["stream", "subscription"])
async def test_a_cycle_through_a_stream_or_a_subscription_is_freed(backend, kind):
    async with pair(backend) as (server, peer):
        subject = Text("events")
        subject.holder = (peer.open_stream if kind == "stream" else server.subscribe)(subject)
        await subject.holder.aclose()
        mark = weakref.ref(subject)
        del subject
        gc.collect()
        assert mark() is None


@every_backend
async def test_a_missed_quorum_is_freed_after_one_of_its_errors_was_raised(backend):
    def refuse(_):
        raise zt.Rejected(409, "the version is stale")

    async def write():
        try:
            await group.request_all("who", b"", quorum=2)
        except zt.QuorumMissed as missed:
            marks.append(weakref.ref(missed))
            raise missed.results[a.address] from None

    marks = []
    async with replicas(backend, "ab") as (group, a, _):
        a.handle("who", refuse)
        with pytest.raises(zt.Rejected):
            await write()
        await backend.checkpoint()
        gc.collect()
        assert marks[0]() is None


@every_backend
async def test_a_finalizer_may_use_the_node_at_any_allocation(backend):
    class Garbage:
        def __init__(self):
            self.cycle = self

        def __del__(self):
            if is_running:
                counts.append(server.statistics().accepted)
                Garbage()

    async def echo(message):
        await backend.checkpoint()
        return message.payload

    counts, is_running, thresholds = [], True, gc.get_threshold()
    async with pair(backend) as (server, peer):
        server.handle("echo", echo)
        Garbage()
        gc.set_threshold(1, 1_000_000)
        try:
            assert await peer.request("echo", b"a") == b"a"
            assert await peer.request_many("echo", [b"b"] * 3) == [b"b"] * 3
            count = len(counts)
            await peer.request("echo", b"")
            assert len(counts) > count  # An exception would have ended the chain of finalizers.
        finally:
            is_running = False
            gc.set_threshold(*thresholds)
