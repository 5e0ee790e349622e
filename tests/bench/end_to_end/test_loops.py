"""The user's code runs under the event loop that it was written for, even if it hides errors."""

import importlib
import sys

import pytest

from tests.support.repositories import write
from ztransport_bench import answer, measure
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.servers import loop_detection
from ztransport_bench.testbed.hosts import Hosts

CLIENT = """
from {} import sleep

class Client:
    async def get(self):
        await sleep(0.001)
"""
HIDING_CLIENT = """
import contextlib, trio

class Client:
    async def get(self):
        with contextlib.suppress(RuntimeError):
            await trio.sleep(0.001)
"""
MODULES = {
    "own_trio": CLIENT.format("trio"),
    "own_asyncio": CLIENT.format("asyncio"),
    "site-packages/lib_trio": CLIENT.format("trio"),
    "site-packages/lib_asyncio": CLIENT.format("asyncio"),
    "site-packages/lib_quiet": HIDING_CLIENT,
    "site-packages/lib_portable": "import sniffio, trio",
    "site-packages/lib_lazy": "class Proxy:\n    __getattribute__ = None\nsettings = Proxy()",
}
AWAITS = "async def handle(message): await client.get()"
HIDES_ERRORS = """
{at_import}
async def handle(message):
    {in_call}
    for _ in range(3):
        try:
            return await Client().get()
        except Exception:
            continue
    {at_last}
"""
FALLS_BACK = "return b'default'"
RAISES = "raise OSError('the cache is down')"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    for name, code in MODULES.items():
        write(tmp_path / f"{name}.py", code)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "site-packages"))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    yield
    for name in ("looped", *MODULES):
        sys.modules.pop(name.rpartition("/")[2], None)


@pytest.mark.parametrize(
    ("imports", "code", "loops"),
    [
        ("lib_asyncio", AWAITS, "asyncio"),
        ("lib_asyncio, lib_portable", AWAITS, "asyncio"),
        ("lib_asyncio, lib_trio", AWAITS, "trio"),
        ("lib_asyncio, own_trio", AWAITS, "trio"),
        ("own_asyncio, trio as renamed", AWAITS, "trio"),
        ("own_asyncio, lib_trio", AWAITS, "asyncio trio"),
        ("own_asyncio, lib_portable", AWAITS, "asyncio"),
        ("asyncio, own_trio", AWAITS, "asyncio trio"),
        ("own_asyncio, own_trio", AWAITS, "asyncio trio"),
        ("lib_portable, lib_lazy", AWAITS, ""),
        ("asyncio", "from trio import sleep\nasync def handle(_): await sleep(0)", "trio"),
        ("lib_asyncio, functools", f"{AWAITS}\nhandle = functools.partial(handle)", "asyncio"),
        ("lib_asyncio", "async def handle(message): pass", ""),
        ("asyncio", "def handle(message): asyncio.run(main())", ""),
        ("lib_asyncio", f"def setup(node):\n    {AWAITS}", "asyncio"),
        ("lib_asyncio", "def setup(node): node.handle('place', print)", ""),
    ],
)
def test_the_nearest_code_that_uses_an_event_loop_decides(tmp_path, imports, code, loops):
    write(tmp_path / "looped.py", f"import {imports}\n{code}")
    known = {*sys.modules}
    module = importlib.import_module("looped")
    is_servicer = hasattr(module, "setup")
    function = module.setup if is_servicer else module.handle
    found = loop_detection.loops_used(
        function, "looped", {*sys.modules} - known, is_servicer=is_servicer
    )
    assert sorted(found) == loops.split()


def hiding(folder, pattern, loop, at_last, place="at_import"):
    lines = {"at_import": "", "in_call": "", place: f"from lib_{loop} import Client"}
    write(folder / "looped.py", HIDES_ERRORS.format(at_last=at_last, **lines))
    return {"handler": "looped:handle", "pattern": pattern}


def loop_of(settings):
    return Hosts.local().checked(profile_of(Settings(**settings))).custom.handler.loop


@pytest.mark.parametrize(
    ("pattern", "loop", "at_last", "place"),
    [
        ("cluster", "asyncio", FALLS_BACK, "at_import"),
        ("cluster", "asyncio", FALLS_BACK, "in_call"),
        ("cluster", "asyncio", RAISES, "in_call"),
        ("request", "trio", FALLS_BACK, "at_import"),
    ],
)
def test_a_client_whose_errors_are_hidden_gets_its_loop(tmp_path, pattern, loop, at_last, place):
    assert loop_of(hiding(tmp_path, pattern, loop, at_last, place)) == loop


def test_a_handler_that_uses_neither_loop_stays_under_trio_in_a_cluster(tmp_path):
    write(tmp_path / "looped.py", "async def work(): pass\nasync def handle(_): await work()")
    assert loop_of({"handler": "looped:handle", "pattern": "cluster"}) == "trio"


def test_an_unused_import_of_asyncio_leaves_a_clusters_trio_client_under_trio(tmp_path):
    settings = hiding(tmp_path, "cluster", "trio", f"{FALLS_BACK}\nimport asyncio")
    assert loop_of(settings) == "trio"


def test_the_error_of_an_asyncio_client_says_that_publishing_needs_trio(tmp_path):
    with pytest.raises(BenchError, match=r"cache is down\n.*under trio.*another --pattern"):
        loop_of(hiding(tmp_path, "publish", "asyncio", RAISES))


def notes_of(settings):
    short = {"blocks": 1, "seconds": 0.1, "rate": 200, "in_flight": 1, "variant": "tls"}
    return answer(measure(**settings, **short)).notes


@pytest.mark.sample("import asyncio, trio")
@pytest.mark.parametrize("imports", ["", "import asyncio, trio"])
def test_publishing_warns_that_it_may_have_measured_an_asyncio_clients_fallback(tmp_path, imports):
    notes = notes_of(hiding(tmp_path, "publish", "asyncio", f"{FALLS_BACK}\n{imports}"))
    assert "needs asyncio, this measured its fallback: give another --pattern" in notes[0]


def test_a_guess_between_both_loops_warns_until_the_user_chooses_one(tmp_path):
    settings = hiding(tmp_path, "request", "quiet", f"{FALLS_BACK}\nimport asyncio")
    assert "needs trio, this measured its fallback: give --loop" in notes_of(settings)[0]
    assert "fallback" not in " ".join(notes_of(settings | {"loop": "trio"}))


def test_a_shared_module_that_imports_trio_does_not_move_an_asyncio_client(tmp_path):
    assert loop_of(hiding(tmp_path, "request", "asyncio", f"{FALLS_BACK}\nimport own_trio")) == (
        "asyncio"
    )


@pytest.mark.parametrize("sides", [("looped", "logged"), ("logged", "looped")])
def test_an_added_or_removed_import_leaves_both_sides_on_one_loop(tmp_path, sides):
    portable = "async def work(): pass\nasync def handle(_): await work()"
    write(tmp_path / "looped.py", portable)
    write(tmp_path / "logged.py", f"import lib_asyncio\n{portable}")
    new, earlier = (f"{name}:handle" for name in sides)
    profile = profile_of(Settings(handler=new, before=earlier, pattern="cluster"))
    assert [one.loop for one in Hosts.local().checked(profile).handlers] == ["asyncio"] * 2
