"""Runs two brokers, two gateways and their clients on loopback, and reads what they record."""

import datetime
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from contextlib import ExitStack

from tests.stress.endurance import programs
from tests.stress.endurance.programs import PARTITIONS, PATIENCE_SECONDS, SERVICES
from tests.support import heap
from tests.support.addresses import own_loopback
from tests.support.tree import ROOT
from ztransport import certs

SERVERS = ("broker-0", "broker-1", "gateway-0", "gateway-1")
CLIENTS = (*SERVICES, "visitors")
LASTING = ("broker-0", "gateway-0", *CLIENTS)
"""The processes that never restart, and so can show growth."""

FAULTS = [
    ("gateway-1", signal.SIGTERM),
    ("broker-1", signal.SIGTERM),
    ("gateway-1", signal.SIGKILL),
    ("broker-0", signal.SIGSTOP),
    ("gateway-0", signal.SIGSTOP),
]
"""None of these may cost a confirmed message."""

PAUSE_SECONDS = 3
FIRST_PORT = 21_400
CERTIFICATE_LIFE = datetime.timedelta(minutes=10)


class Deployment(ExitStack):
    """The processes, which are killed on exit, and the folder with their files."""

    def __init__(self, folder, seconds):
        super().__init__()
        self.folder = folder
        self.seconds = seconds
        self.faults = 0
        self._processes = {}
        self._authority = certs.create_authority("soak", days=30 + seconds / 86_400)
        self._authority.write(folder)
        ports = enumerate((*SERVERS, *SERVICES), FIRST_PORT)
        self._plan = {name: f"{own_loopback()}:{port}" for port, name in ports}
        self._plan |= {"key": os.urandom(32).hex(), "parent": os.getpid()}
        self._plan["sample_seconds"] = max(2, seconds / 300)
        (folder / "plan.json").write_text(json.dumps(self._plan))

    def run(self):
        """Alternate faults with new certificates, and return the time at which the load began."""
        self._renew()
        for name in (*SERVERS, *CLIENTS):
            self._start(name)
        assert self._wait(lambda: all(self.records(name)["confirmed"] for name in CLIENTS))
        began = time.monotonic()
        step = min(30, self.seconds / 8)
        faults = itertools.cycle(FAULTS)
        while time.monotonic() + 2 * step < began + self.seconds:
            time.sleep(step)
            self._check_alive()
            self._disturb(*next(faults))
            self._renew()
        time.sleep(max(0, began + self.seconds - time.monotonic()))
        self._finish()
        return began

    def records(self, *names):
        """Return the values that these processes have recorded, by kind."""
        found = defaultdict(list)
        for name in names:
            *lines, _unfinished = (self.folder / f"{name}.jsonl").read_text().split("\n")
            for kind, value in map(json.loads, lines):
                found[kind].append(value)
        return found

    def log_lines(self):
        """Count the lines of all logs, without their numbers."""
        text = "".join(path.read_text() for path in self.folder.glob("*.log"))
        return Counter(re.sub(r"\d([\d.:, -]*\d)?", "N", text).splitlines())

    def _finish(self):
        (self.folder / "stop").touch()
        assert self._wait(lambda: all(self.records(name)["done"] for name in CLIENTS))
        sent = set(self.records(*CLIENTS)["confirmed"])
        self._wait(lambda: all(sent.issubset(self.records(one)["received"]) for one in SERVICES))

    def _wait(self, condition):
        for _ in range(2 * PATIENCE_SECONDS):
            self._check_alive()
            if condition():
                return True
            time.sleep(1)
        return False

    def _check_alive(self):
        for name, process in self._processes.items():
            assert process.poll() is None, (self.folder / f"{name}.log").read_text()[-4_000:]

    def _renew(self):
        end = datetime.datetime.now(datetime.UTC) + CERTIFICATE_LIFE
        leaf = self._authority.issue([own_loopback(), "127.0.0.1"], not_after=end)
        leaf.write(self.folder, "node")

    def _disturb(self, name, number):
        process = self._processes[name]
        process.send_signal(number)
        if number == signal.SIGSTOP:
            time.sleep(PAUSE_SECONDS)
            process.send_signal(signal.SIGCONT)
        else:
            process.communicate(timeout=2 * PATIENCE_SECONDS)
            self._start(name)
        self.faults += 1

    def _start(self, name):
        command = [sys.executable, "-m", programs.__name__, self.folder, name]
        command += self._server_command(name) if name in SERVERS else []
        (self.folder / f"{name}.jsonl").touch()
        with (self.folder / f"{name}.log").open("a") as log:
            variables = os.environ | heap.ENVIRONMENT
            pipes = {"stdout": subprocess.PIPE, "stderr": log}
            process = subprocess.Popen(command, cwd=ROOT, env=variables, **pipes)
        self._processes[name] = self.enter_context(process)
        self.callback(process.kill)
        if name in SERVERS:
            process.stdout.readline()  # A server prints its address once it listens.

    def _server_command(self, name):
        role = name.partition("-")[0]
        storage = [f"--data-dir={self.folder}/{name}.ztransport"]
        subscribers = [f"--subscriber=orders={one}" for one in SERVICES]
        brokers = [f"--broker={self._plan[one]}" for one in SERVERS[:2]]
        return [
            role,
            *(storage + subscribers if role == "broker" else brokers),
            f"--listen={self._plan[name]}",
            "--cluster=soak",
            f"--node-id={name}",
            f"--partitions={PARTITIONS}",
            f"--drain-timeout={PATIENCE_SECONDS / 2}",
            f"--certificate-chain={self.folder}/node.chain.pem",
            f"--private-key={self.folder}/node.key.pem",
            f"--trust={self.folder}/ca.pem",
            "--client-auth=required",
        ]
