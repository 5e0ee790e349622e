"""Everything that a handler can do to its task, and whether the task then runs another handler."""

import asyncio
import contextlib
import contextvars
import gc
import inspect
import sys
import weakref

import pytest
import trio

from tests.support.backends import AsyncioBackend, TrioBackend, UvloopBackend, pair
from tests.support.threads import IS_FREE_THREADED
from tests.support.waiting import until
from ztransport._backends import reuse
from ztransport._backends.safe_mode import VARIABLE

asyncio_backends = pytest.mark.parametrize(
    "backend", [AsyncioBackend(), UvloopBackend()], ids=["std", "uv"]
)
with_gil = pytest.mark.skipif(IS_FREE_THREADED, reason="no asyncio task is reused")

KEPT = []
CALLS = 6


@pytest.fixture(autouse=True)
def with_reuse(monkeypatch):
    monkeypatch.delenv(VARIABLE, raising=False)
    monkeypatch.setattr(reuse, "_is_watchable", {})
    yield
    KEPT.clear()


def add_and_remove_callback(task):
    task.add_done_callback(id)
    task.remove_done_callback(id)


def remove_one_of_two_callbacks(task):
    task.add_done_callback(id)
    task.add_done_callback(repr)
    task.remove_done_callback(id)


def set_and_delete_attribute(task):
    task.user = "ann"
    del task.user


async def cancel_and_uncancel(task):
    task.cancel("ann has left")
    task.uncancel()
    with contextlib.suppress(asyncio.CancelledError):  # Before 3.13, it is still delivered.
        await asyncio.sleep(0)


async def survive_cancellation(task):
    task.get_loop().call_soon(task.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await task.get_loop().create_future()


async def use_timeout(_):
    async with asyncio.timeout(60):
        await asyncio.sleep(0)


def add_awaiter(task):
    asyncio.future_add_to_awaited_by(task, task.get_loop().create_future())


REFERENCES = {
    "reference": KEPT.append,
    "bound method": lambda task: KEPT.append(task.__repr__),
    "weak reference": lambda task: KEPT.append(weakref.ref(task)),
    "proxy": lambda task: KEPT.append(weakref.proxy(task)),
    "finalizer": lambda task: weakref.finalize(task, id, None),
}
CHANGES = REFERENCES | {
    "name": lambda task: task.set_name("ann"),
    "attribute": lambda task: setattr(task, "user", "ann"),
    "attribute that is None": lambda task: setattr(task, "user", None),
    "attribute that is an empty dict": lambda task: setattr(task, "user", {}),
    "attribute that is the loop": lambda task: setattr(task, "user", task.get_loop()),
    "attribute that hides a method": lambda task: setattr(task, "get_stack", list),
    "many attributes": lambda task: [setattr(task, f"a{number}", {}) for number in range(40)],
    "callback": lambda task: task.add_done_callback(id),
    "one callback of two": remove_one_of_two_callbacks,
    "shield": lambda task: KEPT.append(asyncio.shield(task)),
    "cancellation that was taken back": cancel_and_uncancel,
    "cancellation": lambda task: task.cancel(),
    "cancellation that was caught": survive_cancellation,
}
if sys.version_info < (3, 13):
    CHANGES["cancellation that is still due"] = lambda task: (task.cancel(), task.uncancel())
if sys.version_info >= (3, 14):
    CHANGES["awaiter"] = add_awaiter
HARMLESS = {
    "nothing": id,
    "reading its name": lambda task: task.get_name(),
    "reading its stack": lambda task: len(task.get_stack()),
    "repr": repr,
    "a sleep": lambda _: asyncio.sleep(0),
    "a timeout": use_timeout,
    "a callback that is removed": add_and_remove_callback,
}


async def do(action, task):
    if inspect.iscoroutine(result := action(task)):
        await result


async def is_reused_after(backend, action):
    """Whether a task that has run ``action`` takes a further call. Its idle tasks are reused."""
    used, is_repeated = [], []

    async def act(_):
        # The task's outermost frame identifies it without a reference to it.
        task = trio.lowlevel.current_task() if backend.name == "trio" else asyncio.current_task()
        coroutine = task.coro if backend.name == "trio" else task.get_coro()
        is_repeated.append(coroutine in used)
        used.append(coroutine)
        await do(action, task)

    async def nothing(_):
        pass

    async with pair(backend) as (server, peer):
        server.handle("nothing", nothing)
        server.handle("act", act)
        for subject in ["nothing"] * 3 + ["act"] * CALLS:
            await peer.request(subject, b"")
        await peer.request_many("act", [b""] * CALLS)
    assert len(used) == 2 * CALLS
    return any(is_repeated)


@with_gil
@asyncio_backends
@pytest.mark.parametrize("name", [*CHANGES, *HARMLESS])
async def test_an_asyncio_task_is_reused_exactly_if_its_handler_left_it_unchanged(backend, name):
    assert await is_reused_after(backend, (CHANGES | HARMLESS)[name]) == (name in HARMLESS)


@pytest.mark.parametrize("name", [*REFERENCES, "name", "nothing", "a sleep"])
async def test_a_trio_task_is_reused_exactly_if_its_handler_left_it_unchanged(name):
    async def sleep(_):
        await trio.sleep(0.001)

    harmless = {"nothing": id, "a sleep": sleep}
    actions = REFERENCES | harmless | {"name": lambda task: setattr(task, "name", "ann")}
    assert await is_reused_after(TrioBackend(), actions[name]) == (name in harmless)


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_context_that_a_handler_assigns_to_its_trio_task_reaches_no_other_call(is_batch):
    user = contextvars.ContextVar("user", default=b"nobody")

    async def handle(message):
        if message.payload:
            context = contextvars.copy_context()
            context.run(user.set, message.payload)
            trio.lowlevel.current_task().context = context
        else:
            await trio.lowlevel.checkpoint()
        return user.get()

    payloads = [b"", b"ann"] * CALLS
    async with pair(TrioBackend()) as (server, peer):
        server.handle("handle", handle)
        if is_batch:
            batches = [await peer.request_many("handle", payloads) for _ in range(CALLS)]
            replies = [reply for batch in batches for reply in batch]
        else:
            replies = [await peer.request("handle", payload) for payload in payloads]
    assert set(replies) == {b"nobody"}


def whole_state(task):
    """The slow check of 0.12.0: all that the garbage collector sees of a task, and its counts."""
    task.get_name()  # Reading replaces a number with the default name.
    counts = sys.getrefcount(task), weakref.getweakrefcount(task), task.cancelling()
    return counts, gc.get_referents(task)


@with_gil
@asyncio_backends
@pytest.mark.parametrize("name", [*CHANGES, *HARMLESS])
async def test_the_table_calls_harmless_only_what_changes_no_referent_of_a_task(backend, name):
    changed = []

    async def compare():
        task = asyncio.current_task()
        counts, referents = whole_state(task)
        await do((CHANGES | HARMLESS)[name], task)
        counts_after, after = whole_state(task)
        changed.append((counts, [*map(id, referents)]) != (counts_after, [*map(id, after)]))

    task = asyncio.create_task(compare())
    await until(task.done)  # Awaiting the task would give it a callback.
    assert changed == [name in CHANGES]


@with_gil
@asyncio_backends
@pytest.mark.parametrize("is_debugged", [False, True])
async def test_a_task_is_reused_after_its_attribute_was_deleted(backend, is_debugged):
    asyncio.get_running_loop().set_debug(is_debugged)
    assert await is_reused_after(backend, set_and_delete_attribute)


@asyncio_backends
@pytest.mark.parametrize("mark", ["attribute", "callback"])
@pytest.mark.parametrize("is_late", [False, True])
async def test_a_task_that_a_tracer_has_marked_runs_one_handler(backend, mark, is_late):
    """A second attribute or callback would join the first, in a container that stays the same."""
    loop = asyncio.get_running_loop()
    create_task = loop.create_task

    def traced(coroutine, **options):
        task = create_task(coroutine, **options)
        CHANGES[mark](task)
        return task

    if is_late:
        assert await is_reused_after(backend, id) != IS_FREE_THREADED
    loop.create_task = traced
    assert not await is_reused_after(backend, id)


@asyncio_backends
async def test_a_task_of_a_subclass_runs_one_handler(backend):
    class Task(asyncio.Task):
        __slots__ = ("user",)

    loop = asyncio.get_running_loop()
    loop.create_task = lambda coroutine, **options: Task(coroutine, loop=loop, **options)
    assert not await is_reused_after(backend, id)


def test_asyncio_tasks_have_no_state_that_the_watch_does_not_know():
    """A new Python may add state. Put it into `reuse._UNSET`, unless no handler can change it."""
    beyond_handlers = {"_coro", "_loop", "_fut_waiter", "_source_traceback"}
    of_the_outcome = {"_state", "_result", "_exception", "_log_traceback"}
    of_asyncio_alone = {"_asyncio_future_blocking", "_log_destroy_pending"}
    members = inspect.getmembers(asyncio.Task, inspect.isdatadescriptor)
    state = {name for name, _ in members} - beyond_handlers - of_the_outcome - of_asyncio_alone
    assert state == {"_must_cancel", *reuse._UNSET}
