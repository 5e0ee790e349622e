"""A process seeds its random generator before its first handshake, and off the event loop."""

import subprocess
import sys
import threading

import pytest
import trio
import trio.testing

import ztransport as zt
from tests.support.backends import HANG_SECONDS, TrioBackend, every_backend, open_node
from ztransport import certs
from ztransport._ztransport import Material

TLS = zt.TLSConfig(trust=(certs.create_authority("tests").certificate_pem,))


@pytest.fixture
def seeders(monkeypatch):
    """Return the list of the threads that have seeded the generator."""

    def seed_and_note(seed=Material._seed_random):
        seed()
        threads.append(threading.current_thread())

    threads = []
    monkeypatch.setattr(Material, "_seed_random", seed_and_note)
    return threads


@every_backend
async def test_another_thread_has_seeded_the_generator_when_a_tls_node_opens(backend, seeders):
    async with open_node(backend, None):
        assert not seeders
    async with open_node(backend, None, tls=TLS):
        (seeder,) = seeders
        assert seeder is not threading.current_thread()


def test_a_mock_clock_gets_no_idle_time_from_seeding(seeders):
    async def main():
        async with open_node(TrioBackend(), None, tls=TLS):
            assert not seeders

    trio.run(main, clock=trio.testing.MockClock())


FORKS = """
import os, signal, threading, time
from ztransport._tls.reloading import _seed_random

for generation in range(3):
    signal.alarm(20)
    (thread := threading.Thread(target=_seed_random)).start()
    time.sleep(0.005)
    if generation == 0:
        thread.join()  # aws-lc holds its lock only when it seeds again, after a fork.
    if child := os.fork():
        thread.join()
        os._exit(os.waitpid(child, 0)[1] != 0)
"""


@pytest.mark.slow
def test_a_child_that_is_forked_during_seeding_can_seed_too():
    assert subprocess.call([sys.executable, "-c", FORKS], timeout=HANG_SECONDS) == 0
