"""Two brokers on disk, two gateways and the replicas, all on default limits.

Each is a fork of this process, which saves the imports. So it must have no thread.
"""

import multiprocessing
import os
import random
import signal
import time
from contextlib import ExitStack
from pathlib import Path

from tests.support.addresses import free_port, own_loopback
from tests.support.roles import CLUSTER
from tests.support.sharing import programs
from tests.support.sharing.ledger import Ledger
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport import certs
from ztransport.cli import broker, gateway

TLS = ["--certificate-chain=node.chain.pem", "--private-key=node.key.pem", "--trust=ca.pem"]


class Site(ExitStack):
    """The processes, whose files are in the current folder. Leaving the block kills them."""

    def __init__(self, partitions):
        super().__init__()
        self.partitions, self.ledger = partitions, Ledger()
        self.servers, self.replicas, self.bad_exits = {}, [], 0
        host = own_loopback()
        authority = certs.create_authority("tests")
        authority.write(Path())
        authority.issue([host]).write(Path(), "node")
        addresses = {name: f"{host}:{free_port()}" for name in ("b0", "b1", "g0", "g1")}
        self.gateways = [addresses["g0"], addresses["g1"]]
        common = [f"--cluster={CLUSTER}", f"--partitions={partitions}", "--client-auth=required"]
        brokers = [f"--broker={addresses[name]}" for name in ("b0", "b1")]
        self._commands = {}
        for name, address in addresses.items():
            options = [*common, *TLS, f"--node-id={name}", f"--listen={address}"]
            if name.startswith("b"):
                self._commands[name] = broker.main, [*options, f"--data-dir={name}"]
            else:
                self._commands[name] = gateway.main, [*options, *brokers]

    def __enter__(self):
        with ExitStack() as on_failure:
            on_failure.push(self)
            for name in self._commands:
                self.start_server(name)
            on_failure.pop_all()
        return self

    def _launch(self, main, *arguments):
        """Start a process, and return it with a function that waits for its first output."""
        output, stdout = os.pipe()

        def run():
            os.dup2(stdout, 1)
            os.dup2(os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT), 2)
            main(*arguments)

        def wait_ready():
            assert os.read(output, 4_096), Path("log").read_text()

        process = multiprocessing.get_context("fork").Process(target=run)
        process.start()
        os.close(stdout)
        self.callback(os.close, output)
        self.callback(process.join)
        self.callback(process.kill)
        return process, wait_ready

    def start(self, main, *arguments):
        process, wait_ready = self._launch(main, *arguments)
        wait_ready()
        return process

    def start_server(self, name):
        self.servers[name] = self.start(*self._commands[name])

    def start_publisher(self, pause, count=None):
        return self.start(programs.publisher, self.gateways, self.partitions, pause, count)

    def start_replicas(self, *kinds, job_seconds=programs.varying_seconds):
        started = [self._launch(programs.replica, one, self.gateways, job_seconds) for one in kinds]
        for process, wait_ready in started:
            wait_ready()
            self.replicas.append(process)

    def end(self, *processes, number=signal.SIGTERM):
        """Send a signal to processes, and wait until they have ended."""
        self.replicas = [replica for replica in self.replicas if replica not in processes]
        for process in processes:
            os.kill(process.pid, number)
        for process in processes:
            process.join(HANG_SECONDS)
            self.bad_exits += number == signal.SIGTERM and process.exitcode != 0

    def wait_for_work(self):
        """Wait until each partition has had a new message processed, and return the first ones."""
        now, firsts = time.monotonic(), {}

        def is_working():
            for row in self.ledger.since(now):
                if row.sent > now:
                    firsts.setdefault(row.partition, row)
            return len(firsts) == self.partitions

        block_until(is_working)
        return list(firsts.values())

    def finish(self, publisher):
        """Stop the clients once all is processed, and return the counts of the ledger."""
        self.end(publisher)
        deadline = time.monotonic() + HANG_SECONDS / 2
        block_until(lambda: not self.ledger.missing() or time.monotonic() > deadline)
        self.end(*random.sample(self.replicas, len(self.replicas)))
        found = self.ledger.tally()
        found["errors"] = self.bad_exits + Path("log").read_text().count("Traceback")
        return found
