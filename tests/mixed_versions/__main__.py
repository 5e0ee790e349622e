"""Run the released builds against this one. Whatever works between old builds must still work."""

import argparse
import itertools
import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

RELEASES = ("c871384", "4f754d6")
ROOT = Path(__file__).parents[2]
NODE = Path(__file__).with_name("node.py")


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
    """Run all scenarios with the interpreters of a client, perhaps a gateway, and a server."""
    with ExitStack() as processes:

        def start(python, *arguments):
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
            process = processes.enter_context(subprocess.Popen([python, NODE, *arguments], **pipes))
            return process.stdout.readline().strip() or sys.exit(f"the {arguments[0]} has failed")

        address, callers = start(others[-1], "server"), ["client", "server"]
        if len(others) > 1:
            address, callers = start(others[0], "gateway", address), ["client"]
        return json.loads(start(client, "client", address, *callers))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    text = f"an interpreter with a release; repeatable (default: build {' and '.join(RELEASES)})"
    parser.add_argument("--old", action="append", help=text)
    releases = parser.parse_args().old or map(build_release, RELEASES)
    return sum(map(count_regressions, releases)) > 0


def count_regressions(old):
    print(f"old is {old}")
    pythons = {"old": old, "new": sys.executable}
    regressions = 0
    for roles in (["client", "server"], ["client", "gateway", "server"]):
        all_old = None
        for builds in itertools.product(pythons, repeat=len(roles)):
            errors = exchange(*(pythons[build] for build in builds))
            all_old = all_old or errors
            failed = {name: error for name, error in errors.items() if error}
            title = ", ".join(map(" ".join, zip(builds, roles, strict=True)))
            print(f"{title}: {len(errors) - len(failed)} of {len(errors)} pass", flush=True)
            for name, error in failed.items():
                regressions += not all_old[name]
                print(f"  {name}: {error}")
    print(f"{regressions} failures that old builds do not have among themselves")
    return regressions


sys.exit(main())
