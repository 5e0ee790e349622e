"""Two brokers on simulated disks and two gateways, as commands with default settings."""

import json
import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import psutil

from tests.support.addresses import own_loopback
from tests.support.durability.disk import Disk
from tests.support.servers import PLAINTEXT

PARTITIONS = 4


class Server:
    """A command that keeps its address when it starts again."""

    def __init__(self, folder, words, disk=None):
        self.disk, self.address, self.log = disk, f"{own_loopback()}:0", folder / f"{words[0]}.log"
        self._folder, self._words, self.process = folder, words, None

    def launch(self):
        command = [sys.executable, "-m", "ztransport", *self._words, *PLAINTEXT]
        variables = os.environ | (self.disk.variables if self.disk else {})
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [*command, f"--listen={self.address}"],
                cwd=self._folder,
                env=variables,
                stdout=subprocess.PIPE,
                stderr=log,
            )

    def wait_ready(self):
        line = self.process.stdout.readline()
        assert line, self.log.read_text()
        self.address = json.loads(line)["address"]

    @contextmanager
    def running(self):
        """Start the server, and kill it at the end of the block."""
        self.launch()
        try:
            self.wait_ready()
            yield self.process
        finally:
            self.kill()

    def has_opened_store(self):
        files = psutil.Process(self.process.pid).open_files()
        return any(file.path.startswith(str(self.disk.store)) for file in files)

    def kill(self):
        with self.process:
            self.process.kill()


def broker_in(folder, *options):
    """Return a broker that has not started yet, on a simulated disk in the folder."""
    disk = Disk(folder)
    return Server(folder, ["broker", f"--data-dir={disk.store}", *options], disk)


class Site(ExitStack):
    """The servers. Leaving the block kills them."""

    def start(self, folder):
        shared = f"--partitions={PARTITIONS}"
        self.brokers = [broker_in(folder / name, shared, f"--node-id={name}") for name in "ab"]
        self._start_all(self.brokers)
        words = ["gateway", shared, *(f"--broker={one.address}" for one in self.brokers)]
        self.gateways = [Server(folder / name, [*words, f"--node-id=to-{name}"]) for name in "ab"]
        self._start_all(self.gateways)

    def _start_all(self, servers):
        for server in servers:
            server.launch()
            self.callback(server.kill)
        for server in servers:
            server.wait_ready()
