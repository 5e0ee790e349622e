"""Two brokers on simulated disks and two gateways, as commands with default settings."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.addresses import own_loopback
from tests.support.durability.disk import Disk
from tests.support.servers import PLAINTEXT

PARTITIONS = 4


class Server:
    """A command that keeps its address when it starts again. `close` ends it for good."""

    def __init__(self, folder, words, disk=None):
        role, *self._options = words
        self.disk, self.address, self.log = disk, f"{own_loopback()}:0", folder / f"{role}.log"
        self.pid = None
        with self.log.open("w") as log:
            self._launcher = subprocess.Popen(
                [sys.executable, "-P", Path(__file__).with_name("launcher.py"), role],
                cwd=folder,
                env=os.environ | (disk.variables if disk else {}),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )

    def close(self):
        with self._launcher:
            self.kill()

    def _next_line(self):
        line = self._launcher.stdout.readline()
        assert line, self.log.read_text()
        return json.loads(line)

    def add_option(self, option):
        """Give the server a further option from its next start on."""
        self._options.append(option)

    def launch(self):
        options = [*self._options, *PLAINTEXT, f"--listen={self.address}"]
        print(json.dumps(options), file=self._launcher.stdin, flush=True)
        self.pid = self._next_line()["pid"]

    def wait_ready(self):
        """Return `None` once the server listens, or its exit code if it ends instead."""
        if "code" in (line := self._next_line()):
            self.pid = None
        self.address = line.get("address", self.address)
        return line.get("code")

    def wait(self):
        """Return the exit code."""
        while (code := self.wait_ready()) is None:
            pass
        return code

    def start(self):
        self.launch()
        assert self.wait_ready() is None, self.log.read_text()

    @contextmanager
    def running(self):
        """Start the server, and kill it at the end of the block."""
        self.start()
        yield
        self.kill()

    def has_opened_store(self):
        files = psutil.Process(self.pid).open_files()
        return any(file.path.startswith(str(self.disk.store)) for file in files)

    def kill(self, number=signal.SIGKILL):
        """Send a signal, and return the exit code."""
        if self.pid is None:
            return None
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)
        return self.wait()


def broker_in(folder, *options):
    """Return a broker that has not started yet, on a simulated disk in the folder."""
    disk = Disk(folder)
    return Server(folder, ["broker", f"--data-dir={disk.store}", *options], disk)


class Site(ExitStack):
    """The servers. Leaving the block kills them."""

    def start(self, folder, listed=2):
        """Start the servers. The gateways know only the first ``listed`` brokers."""
        shared = f"--partitions={PARTITIONS}"
        self.brokers = [broker_in(folder / name, shared, f"--node-id={name}") for name in "ab"]
        self._start_all(self.brokers)
        words = ["gateway", shared, *(f"--broker={one.address}" for one in self.brokers[:listed])]
        self.gateways = [Server(folder / name, [*words, f"--node-id=to-{name}"]) for name in "ab"]
        self._start_all(self.gateways)

    def _start_all(self, servers):
        for server in servers:
            self.callback(server.close)
        for server in servers:
            server.start()
