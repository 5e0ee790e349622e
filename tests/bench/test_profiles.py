"""After "dearer", both sides are profiled without harm to the verdict or to the server."""

import json
import pstats
import subprocess
import sys

from tests.support.repositories import write
from ztransport_bench import answer, measure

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
    assert text.startswith("Dearer:")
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
from ztransport_bench.host._profiler import Profiler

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
from ztransport_bench.host._profiler import Profiler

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
