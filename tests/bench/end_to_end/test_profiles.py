"""After "dearer", both sides are profiled without harm to the verdict or to the server."""

import json
import pstats
import subprocess
import sys

import pytest

from tests.support.repositories import write
from ztransport_bench import answer, measure
from ztransport_bench.host.distributions import Distributions

API = """
import os, signal, sys, time
import trio

def price():
    return [sum(range({work})) for _ in "ab"]

async def handle(message):
    {first}
    await trio.to_thread.run_sync(price)
"""
SHORT = {"blocks": 6, "seconds": 0.15, "rate": 50, "in_flight": 1, "connections": 1}


def dearer(top, monkeypatch, first):
    for side, work in (("old", 1), ("new", 200_000)):
        write(top / side / "api.py", API.format(work=work, first=first))
    monkeypatch.chdir(top / "new")
    runs = measure(handler="api:handle", before="../old", loop="trio", directory="r", **SHORT)
    assert runs.run.manifest["complete"]
    text = answer(runs).recommendation
    assert text.startswith("Slower:")
    return text


def test_the_function_that_grew_is_named_and_both_profiles_open(tmp_path, monkeypatch):
    text = dearer(tmp_path, monkeypatch, "assert not signal.getsignal(signal.SIGPROF)")
    assert "grew most in price (api.py:5)." in text
    old, new = (pstats.Stats(f"{side}/profile.pstats").stats for side in ("r/before", "r"))
    assert old["api.py", 5, "price"][3] < new["api.py", 5, "price"][3]


def test_a_server_that_fails_only_under_the_profiler_keeps_its_verdict(tmp_path, monkeypatch):
    assert "There is no profile" in dearer(tmp_path, monkeypatch, "assert not sys.getprofile()")


PROGRAM = """
import copy, cProfile, json, sys, time
from ztransport_bench.host.profiler import Profiler

def spin(_):
    end = time.thread_time() + 0.02
    while time.thread_time() < end:
        sum(range(10_000))

def calls_back():
    sorted([1], key=spin)

def run(function):
    function()

def has_lambda():
    run(lambda: copy.deepcopy([[] for _ in range(5_000)]))

def waits():
    time.sleep(0.05)

profiler = Profiler(lambda module, _: module == "__main__")
profiler.attach()
calls_back(), has_lambda(), waits()
seconds = profiler.take_seconds()
sys.setprofile(None)
with cProfile.Profile() as own:
    (second := Profiler(lambda *_: True)).attach()
    waits()
assert second.is_displaced == (sys.version_info < (3, 12))
assert waits.__code__ in [one.code for one in own.getstats()]
print(json.dumps(sorted(seconds, key=seconds.get)[-2:]))
"""


def test_cpu_time_goes_to_the_innermost_named_function_beside_another_profiler(tmp_path):
    write(program := tmp_path / "program.py", PROGRAM)
    dearest = json.loads(subprocess.check_output([sys.executable, program]))
    assert sorted(dearest) == ["__main__:has_lambda", "__main__:spin"]


WORKER = """
import json, queue, threading
from ztransport_bench.host.profiler import Profiler

def warm_up():
    pass

def work():
    warm_up()
    is_waiting.set()
    sum(range(jobs.get()))

profiler = Profiler(lambda module, _: module == "__main__")
jobs, is_waiting = queue.SimpleQueue(), threading.Event()
(worker := threading.Thread(target=work)).start()
is_waiting.wait()
profiler.attach()
jobs.put(1_000_000)
worker.join()
print(json.dumps(profiler.take_seconds()))
"""


def test_a_running_thread_is_profiled_only_after_the_warm_up(tmp_path):
    write(program := tmp_path / "program.py", WORKER)
    seconds = json.loads(subprocess.check_output([sys.executable, program]))
    assert "__main__:work" in seconds
    assert "__main__:warm_up" not in seconds


SERVICER = """
import functools, os, sys, grpc
sys.path.insert(0, os.path.abspath("site-packages"))
import facade

@functools.cache
def first_message():
    assert not sys.getprofile()

async def place(request, _):
    first_message()
    facade.check()
    return request

def setup(server):
    methods = {"Place": grpc.unary_unary_rpc_method_handler(place)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop", methods)])
"""


def install(folder, name, version, file, code=""):
    write(folder / file, code)
    write(folder / f"{name}-{version}.dist-info/METADATA", f"Name: {name}\nVersion: {version}\n")
    write(folder / f"{name}-{version}.dist-info/RECORD", f"{file},,\n")


def test_an_upgrade_between_unchanged_libraries_is_named_after_a_warm_up(tmp_path, monkeypatch):
    for side, version, count in (("old", "1.0", 1), ("new", "2.0", 20)):
        write(tmp_path / side / "api.py", SERVICER)
        folder = tmp_path / side / "site-packages"
        install(folder, "facade", "1", "facade.py", "import rules\ndef check(): rules.walk()")
        install(folder, "leaf", "1", "leaf.py", "def work(): sum(range(20_000))")
        code = f"import leaf\ndef walk(): [leaf.work() for _ in range({count})]"
        install(folder, "Py_Rules", version, "rules.py", code)
    monkeypatch.chdir(tmp_path / "new")
    runs = measure(servicer="api:setup", method="shop/Place", before="../old", **SHORT)
    assert (
        "the library py-rules 2.0 (before: 1.0), most in walk (rules.py:2), called from your place "
        "(api.py:10). See"
    ) in answer(runs).recommendation
    profile = runs.run.manifest["pair"]["profile"]
    assert [one["name"] for one in profile["grown"] + profile["libraries"]] == ["place", "py-rules"]


def test_files_lead_to_their_distribution_in_a_shared_package_or_without_a_list(
    tmp_path, monkeypatch
):
    install(tmp_path, "one", "1", "shared/one.py")
    install(tmp_path, "two", "2", "shared/two.py")
    write(tmp_path / "unlisted.egg-info/PKG-INFO", "Name: unlisted\nVersion: 3\n")
    write(tmp_path / "unlisted.egg-info/top_level.txt", "package\nmodule\n")
    (tmp_path / "damaged-1.dist-info").mkdir()
    monkeypatch.setattr(sys, "path", [str(tmp_path)])
    files = ["shared/one.py", "shared/two.py", "package/a/b.py", "module.py", "shared/mine.py"]
    found = [Distributions().name_of(tmp_path / file) for file in files]
    assert found == ["one", "two", "unlisted", "unlisted", ""]


GREENLET = """
import json, greenlet
from ztransport_bench.host.profiler import Profiler

def query():
    greenlet.greenlet(json.dumps).switch([])

profiler = Profiler(lambda module, _: module == "__main__")
profiler.watch(lambda file: file.parent.name)
profiler.attach()
query()
print(*profiler.take_seconds())
"""


def test_greenlets_and_compiled_methods_count_for_their_library_and_caller(tmp_path):
    pytest.importorskip("greenlet")
    write(program := tmp_path / "program.py", GREENLET)
    owners = subprocess.check_output([sys.executable, program], text=True)
    assert "__main__:query|json|json:dumps|" in owners
    assert "__main__:query|greenlet|greenlet:greenlet.switch|" in owners


def test_the_benchmark_is_no_library_although_only_the_new_side_installs_it():
    assert {*Distributions().versions} & {"ztransport", "ztransport-bench"} == {"ztransport"}
