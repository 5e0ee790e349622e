"""Nodes of the last release and of this checkout work together, in both directions."""

import itertools
import json
import os
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.tree import ROOT

pytestmark = pytest.mark.tools

HERE = Path(__file__).parent
RELEASE = ROOT / "target/last-release"
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
WAIT_SECONDS = 30


@pytest.fixture(autouse=True)
def _installed_release():
    if not (RELEASE / "commit").exists():
        pytest.skip("`make test-all` builds the last release")


def launch(build, program, *arguments):
    """Start a program of this folder with the "old" library or the "new" one."""
    variables = dict(os.environ)
    if build == "old":
        variables["PYTHONPATH"] = str(RELEASE / "lib")
    return subprocess.Popen([sys.executable, HERE / program, *arguments], env=variables, **PIPES)


def mixes(count):
    """Run a test with each assignment of builds to `count` roles that uses both builds."""
    every = itertools.product(("old", "new"), repeat=count)
    return pytest.mark.parametrize(
        "builds", [one for one in every if len(set(one)) > 1], ids="-".join
    )


@pytest.fixture
def start():
    """Start a role, and return the first line that it prints."""
    with ExitStack() as processes:

        def start(build, *arguments):
            process = processes.enter_context(launch(build, "node.py", *arguments))
            line = process.stdout.readline().strip()
            assert line, f"the {build} {arguments[0]} has failed"
            return line

        yield start


def failures(line):
    errors = json.loads(line)
    assert errors
    return {name: error for name, error in errors.items() if error}


def test_the_old_processes_import_the_release(start):
    assert Path(start("old", "library")).is_relative_to(RELEASE)
    assert not Path(start("new", "library")).is_relative_to(RELEASE)


@mixes(2)
def test_a_client_and_a_server_call_each_other_and_drain(start, builds):
    client, server = builds
    assert not failures(start(client, "client", start(server, "server"), "client", "server"))


@pytest.mark.sample("new-old-new")
@pytest.mark.parametrize("builds", [("old", "new", "old"), ("new", "old", "new")], ids="-".join)
def test_a_client_calls_a_server_through_a_gateway(start, builds):
    client, gateway, server = builds
    address = start(gateway, "gateway", start(server, "server"))
    assert not failures(start(client, "client", address, "client"))


@mixes(3)
def test_a_subscriber_gets_what_is_published_through_a_gateway(start, builds, tmp_path):
    client, gateway, broker = builds
    address = start(gateway, "gateway", start(broker, "broker", tmp_path))
    assert json.loads(start(client, "subscriber", address)) == list(range(500))


class Service:
    """A role of ``rolling.py``, and the lines that its successive processes have printed."""

    def __init__(self, processes, build, role, *arguments):
        self._processes, self._role, self._arguments = processes, role, list(arguments)
        self.lines = set()
        self.address = self._start(build)
        if role in {"broker", "gateway"}:
            self._arguments[0] = self.address

    def _start(self, build):
        self._build = build
        self.process = launch(build, "rolling.py", self._role, *self._arguments)
        self._processes.enter_context(self.process)
        self._processes.callback(self.process.kill)
        first = self.process.stdout.readline().strip()
        assert first, f"the {build} {self._role} has failed"
        self._reader = threading.Thread(target=self._collect, args=[self.process.stdout])
        self._reader.start()
        return first

    def _collect(self, output):
        for line in output:
            self.lines.add(line)

    def stop(self):
        self.process.stdin.close()
        assert self.process.wait(WAIT_SECONDS) == 0, f"the {self._role} has failed"
        self._reader.join()

    def replace(self, build):
        self.stop()
        self._start(build)

    def start_again(self):
        self._start(self._build)

    def use_directory(self, directory):
        self._arguments[1] = directory


def wait_until(condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def wait_until_delivered(publishers, subscribers):
    confirmed = set().union(*(publisher.lines.copy() for publisher in publishers))
    wait_until(lambda: all(confirmed <= subscriber.lines for subscriber in subscribers))
    return len(confirmed)


def roll_back_broker(broker, empty_directory, publishers, subscribers):
    """Follow the changelog, because the last release cannot open the new format."""
    for publisher in publishers:
        publisher.stop()
    wait_until_delivered(publishers, subscribers)
    broker.use_directory(empty_directory)
    broker.replace("old")
    for publisher in publishers:
        publisher.start_again()


@pytest.mark.parametrize("order", ["clients gateway brokers", "brokers gateway clients"])
def test_a_rolling_upgrade_and_its_rollback_lose_no_confirmed_message(order, tmp_path):
    """One publisher and one subscriber of each build keep working, and get no error."""
    with ExitStack() as processes:
        start = partial(Service, processes)
        names = {"billing": "old", "always-old": "old", "always-new": "new"}
        brokers = [start("old", "broker", "127.0.0.1:0", tmp_path / own, *names) for own in "ab"]
        gateway = start("old", "gateway", "127.0.0.1:0", *(broker.address for broker in brokers))
        subscribers = [start(names[name], "subscriber", gateway.address, name) for name in names]
        publishers = [
            start(names[name], "publisher", gateway.address, f"to-{name}") for name in names
        ]

        def check_delivery():
            for publisher in publishers:
                count = len(publisher.lines) + 20
                wait_until(lambda lines=publisher.lines, count=count: len(lines) > count)
            return wait_until_delivered(publishers, subscribers)

        groups = {
            "clients": [subscribers[0], publishers[0]],
            "gateway": [gateway],
            "brokers": brokers,
        }
        steps = [service for group in order.split() for service in groups[group]]
        for service in steps:
            check_delivery()
            service.replace("new")
        for service in reversed(steps):
            check_delivery()
            if service in brokers:
                empty = tmp_path / f"empty-{brokers.index(service)}"
                roll_back_broker(service, empty, publishers, subscribers)
            else:
                service.replace("old")
        print(check_delivery(), "messages were confirmed and delivered")
        for service in (*publishers, *subscribers):
            service.stop()


class MixedCluster:
    """Members named ``old-…`` and ``new-…``, which run in one process for each build."""

    def __init__(self, processes):
        self._processes = {
            build: processes.enter_context(launch(build, "members.py")) for build in ("old", "new")
        }

    def tell(self, command, name, *arguments):
        """Send a command to the process of the member ``name``; return its members' states."""
        process = self._processes[name.partition("-")[0]]
        print(json.dumps([command, name, *arguments]), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    def states(self):
        return self.tell("report", "old") | self.tell("report", "new")

    def reaches(self, names, **expected):
        """Wait until the members ``names`` report these values; return whether they did in time."""
        deadline = time.monotonic() + WAIT_SECONDS
        while time.monotonic() < deadline:
            states = self.states()
            if all(expected.items() <= states[name].items() for name in names):
                return True
            time.sleep(0.1)
        print(self.states())
        return False


def test_a_cluster_of_old_and_new_members_rotates_its_key(tmp_path):
    # The longest names and properties make the largest descriptions.
    pairs = itertools.product(range(3), ("old", "new"))
    names = [f"{build}-{number}".ljust(255, "x") for number, build in pairs]
    *right, mistyped = names
    with ExitStack() as processes:
        cluster = MixedCluster(processes)
        seeds = []
        for name in names:
            seeds = [cluster.tell("join", name, seeds)[name]["address"]]
        assert cluster.reaches(names, members=6)

        for name in names:
            cluster.tell("rotate", name, 9 if name == mistyped else 1)
        assert cluster.reaches(right, laggards=[mistyped])
        time.sleep(2)  # longer than a whole rotation
        assert cluster.reaches(names, is_running=True, members=6)
        cluster.tell("rotate", mistyped, 1)
        assert cluster.reaches(names, epoch=1, is_running=False, members=6)

        (tmp_path / "key").write_bytes(bytes([1]) * 32)
        command = [sys.executable, "-m", "ztransport", "members", *seeds, "--cluster=mixed"]
        command += [f"--key-file={tmp_path}/key", "--key-epoch=1"]
        observers = []
        for variables in (os.environ, {**os.environ, "PYTHONPATH": str(RELEASE / "lib")}):
            observer = subprocess.Popen(command, env=variables, stdout=subprocess.DEVNULL)
            observers.append(processes.enter_context(observer))
            processes.callback(observer.kill)
        assert cluster.reaches([name for name in names if name.startswith("old")], observers=2)
        assert cluster.reaches([name for name in names if name.startswith("new")], observers=0)
        for name in [*names, mistyped]:
            cluster.tell("rotate", name, 2)
        assert cluster.reaches(names, epoch=2, is_running=False, members=6)
        assert [observer.wait(WAIT_SECONDS) for observer in observers] == [2, 2]
        for state in cluster.states().values():
            assert (state["malformed"], state["deaths"]) == (0, 0)
