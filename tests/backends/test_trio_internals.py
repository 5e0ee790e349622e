"""Each use of Trio's internals acts like the public call, and falls back to it if Trio differs."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import trio
from trio._core import _run

import ztransport as zt
from tests.support import tree
from tests.support.backends import HANG_SECONDS, TrioBackend, open_node, pair
from ztransport._backends import reuse, trio_fallbacks, trio_internals
from ztransport._backends import trio as on_trio
from ztransport._backends.safe_mode import is_safe_mode

FACE = TrioBackend()

pytestmark = pytest.mark.skipif(is_safe_mode(), reason="safe mode uses no internals")


async def exercise():
    """End waits with a reply, an error and a cancellation, and pass deadlines on to a peer."""

    async def time_left(message):
        await trio.sleep(0.001)
        return b"%f" % (message.deadline - trio.current_time())

    async def refuse(_):
        raise zt.Rejected(7)

    async with pair(FACE) as (server, peer):
        server.handle("left", time_left)
        server.handle("refuse", refuse)
        server.handle("hang", lambda _: FACE.sleep_forever())
        with pytest.raises(zt.Rejected):
            await peer.request("refuse", b"")
        with trio.move_on_after(0.01) as scope:
            await peer.request("hang", b"")
        assert scope.cancelled_caught
        with trio.move_on_after(1000), trio.move_on_after(2000):
            assert 900 < float(await peer.request("left", b"", timeout=3000)) < 1100
            with trio.CancelScope(shield=True):
                assert 2900 < float(await peer.request("left", b"", timeout=3000)) < 3100


@pytest.fixture
def rescheduled(monkeypatch):
    """Record the tasks that ztransport asks Trio to reschedule, by name."""
    names = []

    def reschedule(task):
        names.append(task.name)
        trio.lowlevel.reschedule(task)

    monkeypatch.setattr(on_trio, "reschedule", reschedule)
    return names


@pytest.fixture
def logged(monkeypatch, caplog):
    """Return a function that lists the fallbacks that were logged, with their levels."""
    monkeypatch.setattr(trio_fallbacks, "_logged", set())
    caplog.set_level("INFO", "ztransport")
    return lambda: [
        f"{one.levelname} {one.message}" for one in caplog.records if one.module == "trio_fallbacks"
    ]


def test_the_installed_trio_is_a_tested_release():
    remedy = "admit it as docs/internals/architecture.md describes under Trio's internals"
    assert trio.__version__ in trio_internals.TESTED_VERSIONS, remedy


async def test_every_self_test_passes_on_a_tested_trio():
    assert trio_internals.trap() is not None
    assert trio_internals.tasks() is not None
    assert trio_internals.has_readable_scopes()
    assert trio_internals.instruments() is not None
    assert trio_internals.poller_context() is not None


def test_the_tested_versions_are_those_that_the_tests_install():
    locked = re.findall(r"^trio==(\S+)", tree.text_of("requirements/trios.txt"), re.MULTILINE)
    assert set(locked) == trio_internals.TESTED_VERSIONS


def test_on_a_tested_trio_the_extension_resumes_tasks_itself(rescheduled):
    FACE.run(exercise)
    assert rescheduled == []


@pytest.mark.parametrize("version", ["0.35.1", "0.27.12", "0.35.0.post1"])
def test_a_patch_release_has_no_fallback(version, rescheduled, logged, monkeypatch):
    monkeypatch.setattr(trio, "__version__", version)
    FACE.run(exercise)
    assert rescheduled == logged() == trio.run(on_trio.find_fallbacks) == []


@pytest.mark.parametrize(
    ("version", "safe_mode", "expected"),
    [
        ("0.99.0", "0", "for resuming, because Trio 0.99.0 is untested: upgrade"),
        ("0.35.0", "1", "polling, because ZTRANSPORT_SAFE_MODE is set: unset it"),
    ],
)
def test_a_process_logs_its_fallbacks_once(version, safe_mode, expected, logged, monkeypatch):
    monkeypatch.setattr(trio, "__version__", version)
    monkeypatch.setenv("ZTRANSPORT_SAFE_MODE", safe_mode)
    FACE.run(exercise)
    FACE.run(exercise)
    (line,) = logged()
    assert expected in line
    assert line.startswith("INFO" if safe_mode == "1" else "WARNING")


def test_the_remedy_names_the_newest_tested_trio_by_number(monkeypatch):
    monkeypatch.setattr(trio_internals, "TESTED_VERSIONS", {"0.9.0", "0.10.0"})
    _, remedy = trio_fallbacks.explain()
    assert remedy.endswith("trio==0.10.0")


@pytest.mark.parametrize("use", ["task reuse", "polling"])
def test_an_exception_in_a_self_test_is_only_a_fallback(use, logged, monkeypatch):
    def fail(*_):
        raise RuntimeError("this Trio differs")

    monkeypatch.setattr(reuse, "_is_watchable", {})
    if use == "polling":
        monkeypatch.setattr(_run.TheIOManager, "new", property(fail), raising=False)
    elif reuse.TrioWatch.is_supported:
        monkeypatch.setattr(trio.lowlevel, "add_instrument", fail)
    else:
        pytest.skip("this interpreter reuses no tasks")
    FACE.run(exercise)
    (line,) = logged()
    assert f"for {use}, because a self-test has failed" in line
    assert trio.run(on_trio.find_fallbacks) == [use]


@pytest.mark.parametrize("version", ["0.99.0", f"{trio.__version__}+dev"])
def test_on_an_untested_trio_only_trio_writes_to_its_tasks(version, rescheduled, monkeypatch):
    def assign(task, name, value):
        if name.startswith("_") and not sys._getframe(1).f_globals["__name__"].startswith("trio"):
            private.append(name)
        object.__setattr__(task, name, value)

    private = []
    monkeypatch.setattr(trio, "__version__", version)
    monkeypatch.setattr(_run.Task, "__setattr__", assign, raising=False)
    FACE.run(exercise)
    assert rescheduled
    assert private == []


@pytest.mark.parametrize("change", ["needs an outcome", "does more"])
def test_a_trio_that_reschedules_differently_does_it_itself(change, rescheduled, monkeypatch):
    def reschedule(runner, task, next_send=_run._NO_SEND, former=_run.Runner.reschedule):
        if change == "does more":
            task.name = "woken"
        elif next_send is None and sys._getframe(1).f_code.co_name != "spawn_impl":
            raise TypeError("only a new task is resumed without an outcome")
        former(runner, task, next_send)

    monkeypatch.setattr(_run.Runner, "reschedule", reschedule)
    FACE.run(exercise)
    assert rescheduled


def test_an_instrument_sees_every_step_scheduled_and_every_poll():
    class Counter(trio.abc.Instrument):
        def __init__(self):
            self.scheduled, self.unscheduled, self.polls = set(), 0, 0

        def task_scheduled(self, task):
            self.scheduled.add(id(task))

        def before_task_step(self, task):
            self.unscheduled += id(task) not in self.scheduled
            self.scheduled.discard(id(task))

        def after_io_wait(self, _):
            self.polls += 1

    async def main():
        await exercise()
        async with pair(FACE) as (server, peer):
            polls = []
            server.handle("note", lambda _: polls.append(counter.polls))
            for _ in range(20):
                await peer.request("note", b"")
        assert len(set(polls)) == 20

    trio.run(main, instruments=[counter := Counter()])
    assert counter.unscheduled == 0


async def test_trio_does_not_iterate_while_only_synchronous_handlers_run(monkeypatch):
    iterations, seen, done = [], [], trio.Event()
    # Trio asks its clock for the time to sleep in each iteration that begins without a task.
    monkeypatch.setattr(
        _run.SystemClock,
        "deadline_to_sleep_time",
        lambda clock, deadline: iterations.append(None) or deadline - clock.current_time(),
    )

    def bounce(message):
        seen.append(len(iterations))
        if len(seen) < 200:
            message.peer.send_nowait("bounce", b"")
        else:
            done.set()

    async with open_node(FACE) as server, open_node(FACE, None, node_id="client") as client:
        server.handle("bounce", bounce)
        client.handle("bounce", bounce)
        peer = await client.connect(server.address)
        await peer.send("bounce", b"")
        await done.wait()
    assert seen[-1] - seen[0] < 100


@pytest.mark.parametrize("wake", ["deadline", "event", "thread"])
async def test_a_synchronous_handler_wakes_a_task_although_trio_is_idle(wake):
    event, token = trio.Event(), trio.lowlevel.current_trio_token()

    def handle(_):
        if wake == "deadline":
            scope.deadline = trio.current_time() + 0.01
        elif wake == "event":
            event.set()
        else:
            token.run_sync_soon(event.set)

    async with pair(FACE) as (server, peer):
        server.handle("wake", handle)
        await peer.send("wake", b"")
        with trio.CancelScope() as scope:
            await event.wait()
        assert scope.cancelled_caught == (wake == "deadline")


def test_a_handler_that_sleeps_keeps_its_task_unless_it_is_remembered():
    async def identify(message):
        await trio.sleep(0.001)
        if message.payload:
            kept.append(trio.lowlevel.current_task())
        return b"%d" % trio.lowlevel.current_task()._counter

    async def main():
        async with pair(FACE) as (server, peer):
            server.handle("identify", identify)
            assert len({await peer.request("identify", b"") for _ in range(20)}) <= 3
            assert len({await peer.request("identify", b"keep") for _ in range(20)}) == 20

    kept = []
    FACE.run(main)


PRIVATE_NAMES = [
    "GLOBAL_RUN_CONTEXT",
    "_abort_func",
    "_cancel_points",
    "_cancel_status",
    "_deadline",
    "_epoll",
    "_heap",
    "_next_send_fn",
    "_parent",
    "_registered",
    "_schedule_points",
    "_scope",
    "_shield",
    "abort_func",
    "effectively_cancelled",
    "expire",
    "get_events",
    "instruments",
    "io_manager",
    "is_guest",
    "ki_pending",
    "next_deadline",
    "runq",
    "waiting_for_idle",
]


@pytest.mark.slow
@pytest.mark.sample("runq", "_cancel_status", "_epoll")
@pytest.mark.parametrize("name", PRIVATE_NAMES)
def test_a_copy_of_trio_with_a_private_name_changed_works(name, tmp_path):
    exercise_copy(rf"\b{name}\b", f"{name}_renamed", tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["get_events", "process_events"])
def test_a_copy_of_trio_that_calls_its_poller_with_keywords_works(method, tmp_path):
    exercise_copy(rf"\.{method}\((timeout|events)\)", rf".{method}(\1=\1)", tmp_path)


def exercise_copy(pattern, replacement, tmp_path):
    """Run `exercise` on a copy of Trio whose source is changed."""
    leave_out = shutil.ignore_patterns("_tests", "__pycache__")
    copy = shutil.copytree(Path(trio.__file__).parent, tmp_path / "trio", ignore=leave_out)
    renamed = 0
    for path in copy.rglob("*.py"):
        text, count = re.subn(pattern, replacement, path.read_text())
        path.write_text(text)
        renamed += count
    assert renamed
    program = (
        f"import sys; sys.path.insert(0, {str(tmp_path)!r}); import trio, {__name__} as tests;"
        "assert trio.__file__.startswith(sys.path[0]); trio.run(tests.exercise);"
        "assert trio.run(tests.on_trio.find_fallbacks)"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tree.ROOT, check=True, timeout=HANG_SECONDS)
