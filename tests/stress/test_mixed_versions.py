"""What works between nodes of a released build also works if some run the current build."""

import itertools
import json
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.support.tree import ROOT

pytestmark = pytest.mark.stress

RELEASES = ("c871384", "4f754d6", "e7ae581")
NODE = ROOT / "tests/mixed_versions/node.py"
ROLES = [("client", "server"), ("client", "gateway", "server")]


def build_release(release):
    """Install the released commit into an environment of its own, once; return its interpreter."""
    folder = ROOT / "target" / f"release-{release}"
    python, stamp = folder / "venv/bin/python", folder / "installed"
    if not stamp.exists():
        print(f"Building {release} in {folder}: this takes some minutes", flush=True)
        folder.mkdir(parents=True, exist_ok=True)
        source = folder / "source.tar"
        for command in (
            ["git", "archive", "--prefix=source/", f"--output={source}", release],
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
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            process = processes.enter_context(subprocess.Popen([python, NODE, *arguments], **pipes))
            line = process.stdout.readline().strip()
            assert line, f"the {arguments[0]} has failed"
            return line

        address, callers = start(others[-1], "server"), ["client", "server"]
        if len(others) > 1:
            address, callers = start(others[0], "gateway", address), ["client"]
        return json.loads(start(client, "client", address, *callers))


def pytest_generate_tests(metafunc):
    metafunc.parametrize("old", metafunc.config.getoption("old") or RELEASES)


@pytest.mark.parametrize("roles", ROLES, ids="-".join)
def test_scenarios_that_pass_with_only_old_nodes_pass_with_any_mix_of_old_and_new(
    old, roles, checks
):
    pythons = {"old": build_release(old) if old in RELEASES else old, "new": sys.executable}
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
            checks.check(f"{title}: {name}: {error}", met=baseline[name] is not None)
