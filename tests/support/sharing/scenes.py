"""What happens to a site. `play` runs a scene in a new process, and returns its result."""

import json
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from tests.support.sharing.programs import KINDS
from tests.support.sharing.site import Site
from tests.support.tree import ROOT
from tests.support.waiting import block_until

FAULTS = ("lost", "repeated", "reordered", "overlapping", "errors")
"""The counts that must be 0."""


def play(folder, scene, *arguments):
    command = [sys.executable, "-m", __name__, folder, scene.__name__, json.dumps(arguments)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, process_group=0) as process:
        try:
            output, _ = process.communicate()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    assert process.returncode == 0, f"see the log in {folder}"
    return Counter(json.loads(output))


def events(counts, seed):
    """Play each event as often as ``counts`` says, in a random order, under steady traffic."""
    choices = random.Random(seed)
    plan = list(Counter(counts).elements())
    choices.shuffle(plan)
    with Site(8) as site:
        site.start_replicas(*KINDS[:2])
        publisher = site.start_publisher(0.03)
        for event in plan:
            site.wait_for_work()
            _EVENTS[event](site, choices)
        site.wait_for_work()
        return site.finish(publisher)


def _deploy(site, choices):
    """Start a replica, and stop one. At times the number of replicas changes too."""
    site.start_replicas(*choices.sample(KINDS, choices.choice([1, 1, 2])))
    time.sleep(choices.choice([0, 0.3]) * choices.random())
    count = len(site.replicas) - choices.randint(2, min(4, len(site.replicas)))
    site.end(*choices.sample(site.replicas, max(1, count)))


def _kill_server(site, choices):
    name = choices.choice(sorted(site.servers))
    site.end(site.servers[name], number=signal.SIGKILL)
    site.start_server(name)


def _restart_server(site, choices):
    name = choices.choice(sorted(site.servers))
    site.end(site.servers[name])
    site.start_server(name)


def _kill_replica(site, choices):
    victim = choices.choice(site.replicas)
    site.ledger.faulty.add(victim.pid)
    site.end(victim, number=signal.SIGKILL)
    site.start_replicas(choices.choice(KINDS))


def _freeze_replica(site, choices):
    """Freeze a replica until the others have taken its partitions."""
    if len(site.replicas) < 2:
        site.start_replicas(choices.choice(KINDS))
    victim = choices.choice(site.replicas)
    site.ledger.faulty.add(victim.pid)
    os.kill(victim.pid, signal.SIGSTOP)
    site.wait_for_work()
    os.kill(victim.pid, signal.SIGCONT)


_EVENTS = {
    "deploys": _deploy,
    "kills of servers": _kill_server,
    "restarts of servers": _restart_server,
    "kills of replicas": _kill_replica,
    "freezes of replicas": _freeze_replica,
}


def _wait_until_all_work(site):
    now = time.monotonic()
    pids = {replica.pid for replica in site.replicas}
    block_until(lambda: {row.pid for row in site.ledger.since(now)} >= pids)
    site.wait_for_work()


def moves():
    """Return the seconds from each signal to a replica until another reads all its partitions."""
    seconds = {}
    with Site(8) as site:
        site.start_replicas("plain", job_seconds=float)
        site.start_publisher(0.03)
        for number in (signal.SIGTERM, signal.SIGKILL, signal.SIGSTOP):
            site.start_replicas("plain", job_seconds=float)
            _wait_until_all_work(site)
            victim, began, firsts = site.replicas.pop(0), time.monotonic(), []
            os.kill(victim.pid, number)
            while not firsts or any(row.pid == victim.pid for row in firsts):
                firsts = site.wait_for_work()
            seconds[number.name] = max(row.began for row in firsts) - began
    return seconds


def wide_deploy(partitions, replicas):
    """Replace each replica in turn. Add the longest wait of a message, before and during that."""
    with Site(partitions) as site:
        for _ in range(replicas):
            site.start_replicas("plain", job_seconds=float)
        publisher = site.start_publisher(1.0)
        _wait_until_all_work(site)
        calm = time.monotonic()
        site.wait_for_work()
        began = time.monotonic()
        for old in list(site.replicas):
            site.start_replicas("plain", job_seconds=float)
            site.wait_for_work()
            site.end(old)
            site.wait_for_work()
        found = site.finish(publisher)
    rows = site.ledger.rows
    found["calm seconds"] = max(row.began - row.sent for row in rows if calm < row.sent < began)
    found["pause seconds"] = max(row.began - row.sent for row in rows if row.sent > began)
    found["refusals"] = Path("log").read_text().count("cannot subscribe")
    return found


def backlog(replicas, partitions, count, job_seconds):
    """Return the counts, and the seconds from the replicas' start until a backlog is done."""
    with Site(partitions) as site:
        site.start_publisher(0, count).join()
        began = time.monotonic()
        site.start_replicas(*["plain"] * replicas, job_seconds=lambda: job_seconds)
        block_until(lambda: not site.ledger.missing())
        found = site.ledger.tally()
    found["seconds"] = max(row.ended for row in site.ledger.rows) - began
    return found


if __name__ == "__main__":
    os.chdir(sys.argv[1])
    print(json.dumps(globals()[sys.argv[2]](*json.loads(sys.argv[3]))))
