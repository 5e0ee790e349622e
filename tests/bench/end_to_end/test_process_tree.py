"""A server's CPU time and memory include its descendants, each of them once."""

import sys
from contextlib import closing

import pytest

from ztransport_bench.host import environment, memory
from ztransport_bench.host.user_server import UserServer

SERVER = """
import os, signal, subprocess, sys, threading, time

def burn(seconds=0.1):
    while time.process_time() < seconds:
        pass

def fork(*steps):
    if pid := os.fork():
        return pid
    for step in steps:
        step()
    os._exit(0)

def worker(*steps):
    ready, done = os.pipe()
    pid = fork(*steps, lambda: os.write(done, b"!"), lambda: os.read(end, 1))
    os.read(ready, 1)
    return pid

def join(pid):
    try:
        os.waitpid(pid, 0)
    except ChildProcessError:
        pass

end, stop = os.pipe()
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
BURNT_NS = 100e6
ROUNDING_NS = 20e6
MIB = 2**20


@pytest.fixture
def server(tmp_path):
    command = [sys.executable, "-IS", "-c", SERVER]
    with closing(UserServer("server", command, tmp_path / "log")) as made:
        do(made, "pass")
        made.tree.cpu_ns()
        yield made
        do(made, "os.write(stop, bytes(9))")


def do(server, code):
    server.say(code)
    server.line()


def children_ns(server):
    return server.tree.cpu_ns() - environment.cpu_ns(server.pid)


STARTS = {
    "late": "worker(burn)",
    "from a thread": "t = threading.Thread(target=worker, args=[burn]); t.start(); t.join()",
    "ended": "join(fork(burn))",
    "zombie": "os.waitid(os.P_PID, fork(burn), os.WEXITED | os.WNOWAIT)",
    "grandchild in another session": "worker(os.setsid, lambda: worker(burn))",
    "ended grandchild": "worker(lambda: join(fork(burn)))",
    "orphan": "join(fork(lambda: worker(burn)))",
}


@pytest.mark.parametrize("start", STARTS)
def test_a_descendants_cpu_time_counts_once(server, start):
    do(server, STARTS[start])
    assert BURNT_NS - ROUNDING_NS <= children_ns(server) < 2 * BURNT_NS - ROUNDING_NS


@pytest.mark.parametrize("action", ["SIG_DFL", "SIG_IGN"])
def test_a_workers_cpu_time_stays_when_it_ends(server, action):
    do(server, f"signal.signal(signal.SIGCHLD, signal.{action}); pid = worker(burn)")
    before = children_ns(server)
    do(server, "os.write(stop, b'!'); join(pid)")
    assert children_ns(server) == pytest.approx(before, abs=BURNT_NS / 2)


def test_children_that_end_during_readings_count_once(server, tmp_path):
    done = tmp_path / "done"
    server.say(f"[join(fork(lambda: burn(0.03))) for _ in range(8)]; os.mkdir({str(done)!r})")
    while not done.exists():
        server.tree.cpu_ns()
    server.line()
    server.say("print(sum(os.times()[2:4]), end='')")
    assert children_ns(server) == pytest.approx(float(server.line()) * 1e9, abs=ROUNDING_NS)


def test_memory_includes_what_workers_allocate_and_what_they_share_only_once(server, monkeypatch):
    monkeypatch.setattr(memory, "EXEC_NS", 0)
    gauge = memory.Gauge(server.tree.pids)
    do(server, "kept = [b'x' * 2**25]")
    alone = gauge.read()
    assert alone == pytest.approx(environment.resident_bytes(server.pid), abs=MIB)
    do(server, "[worker(lambda: kept.append(b'y' * 2**23)) for _ in range(3)]")
    assert gauge.read() - alone == pytest.approx(26 * MIB, abs=5 * MIB)
