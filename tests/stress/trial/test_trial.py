"""Fifteen processes on nine hosts go through production's events, on default settings.

It takes about five minutes, and needs root, iproute2 and nftables. TRIAL_EVENTS=NAME,... selects
events.
"""

import os
import resource
import shutil
import signal
import subprocess
import time

import pytest

from tests.stress.trial.ledger import Ledger
from tests.stress.trial.site import BROKERS, HOSTS, Site
from tests.support.checks import markdown

OUTAGE_SECONDS = 17  # longer than the liveness timeout
COLUMNS = ("calls", "failed put", "failed publish", "jobs lost", "jobs twice", "missed", "gaps")
NEVER = ("ran though retry_safe", "lost without a crash", "missed", "gaps")


def restart(site, *hosts, number=signal.SIGTERM, moves=False):
    for host in hosts:
        if host != hosts[0]:
            site.ledger.recovery()
        if moves and number == signal.SIGKILL:  # A power cut: no connection is reset.
            site.run(host, "ip addr flush dev eth0")
        site.stop(host, number)
        if moves:
            site.readdress(host)
        site.start(host)


def deploy(site, host):
    """Start a host's subscriber again, and stop the old process once both have read for a while."""
    old, count = site.running[host], len(site.ledger.rows["subscribed"])
    site.start(host)
    new = site.running[host]
    site.running[host] = old + new
    site.ledger.wait(lambda: len(site.ledger.rows["subscribed"]) > count)
    site.ledger.recovery()
    site.running[host] = old
    site.stop(host)
    site.running[host] = new


def restart_after_traffic(site, host):
    site.ledger.recovery()
    restart(site, host)


def freeze(site, host, seconds):
    site.send(host, signal.SIGSTOP)
    time.sleep(seconds)
    site.send(host, signal.SIGCONT)


def cut(site, side, *, is_one_way=False):
    def drop(hosts):
        return "ip saddr { " + ",".join(site.addresses[host] for host in hosts) + " } drop"

    others = [host for host in HOSTS if host not in side]
    inward = {} if is_one_way else dict.fromkeys(side, drop(others))
    site.filter(dict.fromkeys(others, drop(side)) | inward, OUTAGE_SECONDS)


def nat(site, host, verdict):
    """Make the connections that a host has dialled vanish. New ones work."""
    lines = site.run(host, "ss -Htn state established").splitlines()
    ports = ",".join({line.split()[2].split(":")[-1] for line in lines} - {"9000", "9100"})
    theirs = f"ip saddr {site.addresses[host]} tcp sport {{ {ports} }} {verdict}"
    own = f"tcp dport {{ {ports} }} tcp flags & rst == 0 drop"
    site.filter(dict.fromkeys(HOSTS, theirs) | {host: own}, OUTAGE_SECONDS)


def expiry(site):
    site.renew("b1", 2)
    time.sleep(3)
    restart(site, "gw")
    time.sleep(5)
    site.renew("b1")


def descriptors(site):
    pids, kind = [one.pid for one in site.running["gw"]], resource.RLIMIT_NOFILE
    before = resource.prlimit(pids[0], kind)
    for pid in pids:
        resource.prlimit(pid, kind, (4, before[1]))
    restart(site, "b1")
    time.sleep(5)
    for pid in pids:
        resource.prlimit(pid, kind, before)


def slow(site, each, seconds, *restarted):
    (path := site.folder / "slow-w0").write_text(str(each))
    time.sleep(seconds)
    if restarted:
        restart(site, *restarted)
        time.sleep(6)
    path.unlink()


def flood(site):
    site.stop("w0")
    (path := site.folder / "flood").touch()
    site.ledger.wait(lambda: not path.exists())
    site.start("w0")


GRACEFUL = {
    "renewal": lambda site: [site.renew(host) for host in HOSTS],
    "restart-brokers": lambda site: restart(site, *BROKERS),
    "restart-gateway": lambda site: restart(site, "gw", "g2"),
    "overlapping-deploy": lambda site: deploy(site, "a"),
    "restart-after-deploy": lambda site: restart_after_traffic(site, "a"),
    "restart-workers": lambda site: restart(site, "w0", "w1"),
    "move-brokers": lambda site: restart(site, *BROKERS, moves=True),
    "slow-6s": lambda site: slow(site, 6, 7),
    "slow-restart-gateway": lambda site: slow(site, 1, 4, "gw"),
    "slow-restart-broker": lambda site: slow(site, 1, 4, "b1"),
    "backlog": flood,
}
FAULTS = {
    "kill-broker": lambda site: restart(site, "b1", number=signal.SIGKILL),
    "kill-gateway": lambda site: restart(site, "gw", number=signal.SIGKILL),
    "kill-worker": lambda site: restart(site, "w0", number=signal.SIGKILL),
    "power-broker": lambda site: restart(site, "b1", number=signal.SIGKILL, moves=True),
    "freeze-broker": lambda site: freeze(site, "b1", 8),
    "freeze-gateway": lambda site: freeze(site, "gw", OUTAGE_SECONDS),
    "split": lambda site: cut(site, ["b1", "w0"]),
    "mute-broker": lambda site: cut(site, ["b1"], is_one_way=True),
    "nat-client": lambda site: nat(site, "c", "drop"),
    "nat-reset-worker": lambda site: nat(site, "w0", "reject with tcp reset"),
    "loss-20": lambda site: site.filter(dict.fromkeys(HOSTS, "numgen random mod 5 < 1 drop"), 10),
    "expiry-broker": expiry,
    "descriptors-gateway": descriptors,
}


@pytest.fixture
def site(tmp_path):
    if os.geteuid() or not all(map(shutil.which, ("ip", "ss", "nft"))):
        pytest.skip("the trial needs root, iproute2 (ip, ss) and nftables (nft)")
    if subprocess.run(["unshare", "--net", "--mount", "true"], check=False).returncode:
        pytest.skip("the trial needs the permission to create network namespaces")
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)  # to clean up then too
    with Site(tmp_path) as site:
        site.callback(signal.signal, signal.SIGTERM, before)
        site.build()
        site.ledger = Ledger(tmp_path)
        for host in HOSTS:
            if host == "c":
                site.ledger.wait(lambda: len(site.ledger.rows["subscribed"]) == 5)
            site.start(host)
        assert site.ledger.recovery() is not None, f"it does not start: see the logs in {tmp_path}"
        yield site


@pytest.mark.stress
def test_restarts_fail_no_call_and_subscribers_miss_nothing(site, checks):
    events, spans, ledger = GRACEFUL | FAULTS, [], site.ledger
    for name in os.environ.get("TRIAL_EVENTS", ",".join(events)).split(","):
        began = time.time()
        events[name](site)
        recovery = ledger.recovery()
        spans.append((name, began, time.time(), recovery))
        checks.check(f"{name}: traffic resumes", recovery is not None)
    ledger.recovery()
    for host in reversed(HOSTS):
        site.stop(host)
    ledger.update()
    rows = []
    for name, began, ended, recovery in spans:
        found = ledger.tally(began, ended, site.broker_ends)
        rows.append([name, *(found[column] for column in COLUMNS), f"{recovery or 0:.0f}"])
        # A killed subscriber may have handled a message without storing its position, and
        # both processes of a deploy get the messages of their overlap.
        forbidden = NEVER if name in ("kill-worker", "overlapping-deploy") else (*NEVER, "repeated")
        if name in GRACEFUL:
            forbidden += ("failed put", "failed publish")
        for what in filter(found.get, forbidden):
            checks.exactly(f"{name}: {what}", found[what], 0)
    checks.note("\n" + markdown(["event", *COLUMNS, "recovery (s)"], *rows))
    checks.exactly("processes that ended badly", site.bad_exits, [])
