"""Installs the last release into a folder, for the tests that run beside it.

Usage: python -m scripts.install_release FOLDER

A shallow clone lacks that commit. Nothing is installed then, and the tests are skipped.
"""

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]


def copy_dependencies(build: Path) -> None:
    """Give a build the dependencies that the Rust tests have compiled, but none of our crates.

    In a shared folder, Cargo could take one release's crates for the other's.
    """
    compiled = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "debug"
    if compiled.is_dir():
        ours = shutil.ignore_patterns("*ztransport*", "incremental")
        shutil.copytree(compiled, build / "debug", ignore=ours)


def install(commit: str, folder: Path) -> None:
    """Build the library of a commit without optimisation, and install it into ``folder/lib``."""
    folder.mkdir(parents=True, exist_ok=True)
    source = folder / "source.tar"
    archive = ["git", "archive", "--prefix=source/", f"--output={source}", commit]
    subprocess.run([*archive, "--", ".", ":!bench", ":!tests"], cwd=ROOT, check=True)
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--upgrade"]
    with tempfile.TemporaryDirectory(dir=folder) as build:
        copy_dependencies(Path(build))
        variables = {"MATURIN_PEP517_ARGS": "--locked --profile dev", "CARGO_TARGET_DIR": build}
        command = [*pip, f"--target={folder / 'lib'}", str(source)]
        subprocess.run(command, env=os.environ | variables, check=True)
    source.unlink()


def main() -> None:
    """Install the release, unless the folder has it already."""
    folder = Path(sys.argv[1]).absolute()
    versions = tomllib.loads((ROOT / "tests/compat/versions.toml").read_text(encoding="utf-8"))
    *_, (version, commit) = versions["released"].items()
    stamp = folder / "commit"
    if stamp.exists() and stamp.read_text(encoding="utf-8") == commit:
        return
    lookup = subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT, check=False)
    if lookup.returncode != 0:
        print(f"The tests beside {version} will be skipped: this checkout lacks commit {commit}")
        return
    print(f"Building {version} into {sys.argv[1]}", flush=True)
    install(commit, folder)
    stamp.write_text(commit, encoding="utf-8")


if __name__ == "__main__":
    main()
