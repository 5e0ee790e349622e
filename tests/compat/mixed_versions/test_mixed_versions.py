"""What works between nodes of a released build also works if some run the current build."""

import itertools
import json
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from tests.support.tree import ROOT
from tests.support.versions import RELEASED

pytestmark = pytest.mark.stress

NODE = ROOT / "tests/stress/mixed_versions/node.py"
MEMBERS = ROOT / "tests/stress/mixed_versions/members.py"
PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
WAIT_SECONDS = 30
ROLES = [("client", "server"), ("client", "gateway", "server")]


def build_release(release):
    """Install the released commit into an environment of its own, once; return its interpreter."""
    commit = RELEASED[release]
    folder = ROOT / "target" / f"release-{release}"
    python, stamp = folder / "venv/bin/python", folder / "installed"
    if not stamp.exists():
        print(f"Building {release} in {folder}: this takes some minutes", flush=True)
        folder.mkdir(parents=True, exist_ok=True)
        source = folder / "source.tar"
        for command in (
            ["git", "archive", "--prefix=source/", f"--output={source}", commit],
            [sys.executable, "-m", "venv", folder / "venv"],
            [python, "-m", "pip", "install", "--quiet", source],
        ):
            subprocess.run(command, cwd=ROOT, check=True)
        stamp.touch()
    return python


def exchange(client, *others):
    """Run all scenarios, and return the error or None of each.

    The arguments are the interpreters of the client, optionally a gateway, and the server.
    """
    with ExitStack() as processes:

        def start(python, *arguments):
            process = processes.enter_context(subprocess.Popen([python, NODE, *arguments], **PIPES))
            line = process.stdout.readline().strip()
            assert line, f"the {arguments[0]} has failed"
            return line

        address, callers = start(others[-1], "server"), ["client", "server"]
        if len(others) > 1:
            address, callers = start(others[0], "gateway", address), ["client"]
        return json.loads(start(client, "client", address, *callers))


def pytest_generate_tests(metafunc):
    metafunc.parametrize("old", metafunc.config.getoption("old") or list(RELEASED))


@pytest.mark.parametrize("roles", ROLES, ids="-".join)
def test_scenarios_that_pass_with_only_old_nodes_pass_with_any_mix_of_old_and_new(
    old, roles, checks
):
    pythons = {"old": build_release(old) if old in RELEASED else old, "new": sys.executable}
    baseline = None
    for builds in itertools.product(
        pythons, repeat=len(roles)
    ):  # the first combination, all old, is the baseline
        errors = exchange(*(pythons[build] for build in builds))
        baseline = baseline or errors
        failed = {name: error for name, error in errors.items() if error}
        title = ", ".join(map(" ".join, zip(builds, roles, strict=True)))
        checks.check(
            f"{title}: {len(errors) - len(failed)} of {len(errors)} pass", len(failed) < len(errors)
        )
        for name, error in failed.items():
            is_excused = baseline[name] is not None
            checks.check(f"{title}: {name}: {error}", met=is_excused)


class MixedCluster:
    """Members named ``old-…`` and ``new-…``, which run in one process for each build."""

    def __init__(self, pythons, processes):
        self._processes = {
            build: processes.enter_context(subprocess.Popen([python, MEMBERS], **PIPES))
            for build, python in pythons.items()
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


@pytest.mark.part("rotation")
def test_a_cluster_of_old_and_new_members_rotates_its_key(old, checks, tmp_path):
    pythons = {"old": build_release(old) if old in RELEASED else old, "new": sys.executable}
    # The longest names and properties make the largest descriptions.
    names = [f"{build}-{number}".ljust(255, "x") for number in range(3) for build in pythons]
    *right, mistyped = names
    with ExitStack() as processes:
        cluster, seeds = MixedCluster(pythons, processes), []
        for name in names:
            seeds = [cluster.tell("join", name, seeds)[name]["address"]]
        checks.check("six members know each other", cluster.reaches(names, members=6))

        for name in names:
            cluster.tell("rotate", name, 9 if name == mistyped else 1)
        named = cluster.reaches(right[1::2], laggards=[mistyped])
        checks.check("new members name the one with a wrong key", named)
        time.sleep(2)  # longer than a whole rotation
        checks.check("all keep the old key", cluster.reaches(names, is_running=True, members=6))
        cluster.tell("rotate", mistyped, 1)
        finished = cluster.reaches(names, epoch=1, is_running=False, members=6)
        checks.check("the rotation finishes once that key is corrected", finished)

        (tmp_path / "key").write_bytes(bytes([1]) * 32)
        command = [sys.executable, "-m", "ztransport", "members", *seeds, "--cluster=mixed"]
        command += [f"--key-file={tmp_path}/key", "--key-epoch=1"]
        observer = processes.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
        processes.callback(observer.kill)
        checks.check("an observer joins", cluster.reaches(names, observers=1))
        for name in [*names, mistyped]:
            cluster.tell("rotate", name, 2)
        finished = cluster.reaches(names, epoch=2, is_running=False, members=6)
        checks.check("a rotation with a retry and an observer finishes", finished)
        checks.exactly("the observer's exit status", observer.wait(WAIT_SECONDS), 2)
        for what in ("malformed", "deaths"):
            checks.exactly(what, sum(state[what] for state in cluster.states().values()), 0)
