"""Unpack the Rust toolchain that requirements/rust.toml pins. It needs no root and no installer.

Usage: rust.py FOLDER
"""

# A free-threaded Python's environment has no py-rattler.
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import asyncio
import hashlib
import platform
import shutil
import signal
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]


class Package(NamedTuple):
    """A pinned conda package. Its path is relative to the channel."""

    path: str
    sha256: str
    megabytes: int


def install_client(venv: Path) -> None:
    """Make the conda client importable. The standard library cannot unpack Zstandard yet."""
    script, lock = ROOT / "scripts/install_locked.sh", ROOT / "requirements/conda.txt"
    if subprocess.call([script, sys.executable, venv, lock, "--no-compile", "--retries=1"]):
        raise RuntimeError("pip could not install py-rattler")
    sys.path[:0] = map(str, venv.glob("lib/*/site-packages"))


def unpack(channel: str, package: Package, folder: Path) -> None:
    """Download a package, and extract it into the folder if it has the pinned hash."""
    from rattler import Channel, Client
    from rattler.package_streaming import download_to_path, extract

    archive = folder.with_name(Path(package.path).name)
    print(f"Downloading {archive.name} ({package.megabytes} MB)", flush=True)
    asyncio.run(download_to_path(Client(), Channel(channel).base_url + package.path, archive))
    with archive.open("rb") as file:
        if hashlib.file_digest(file, "sha256").hexdigest() != package.sha256:
            raise RuntimeError(f"{archive.name} does not have the pinned SHA-256")
    extract(archive, folder)
    archive.unlink()


def install(channel: str, packages: list[Package], folder: Path) -> None:
    """Put the toolchain in place by one rename, so that an interruption leaves no part of it."""
    scratch = folder.with_suffix(".partial")
    shutil.rmtree(scratch, ignore_errors=True)
    try:
        install_client(scratch / "client")
        for package in packages:
            unpack(channel, package, scratch / "rust")
        subprocess.run([scratch / "rust/bin/rustc", "--version"], check=True)
        shutil.rmtree(folder, ignore_errors=True)
        (scratch / "rust").rename(folder)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


def main(folder: Path) -> None:
    """Announce the download and install the toolchain, or exit with the cause."""
    pins = tomllib.loads((ROOT / "requirements/rust.toml").read_text())
    system = f"{platform.machine()}-{platform.libc_ver()[0] or 'musl'}"
    if system not in pins:
        sys.exit(f"No Rust toolchain is pinned for {system}.")
    if "t" in sys.abiflags:
        # pip would compile py-rattler, which takes the very Rust that is missing.
        sys.exit("Rust cannot be downloaded with a free-threaded Python: py-rattler has no wheel.")
    packages = [Package(**entry) for entry in pins[system]]
    print(
        f"make downloads Rust {pins['version']}, whose builds are profile-guided and so faster:\n"
        f"{sum(package.megabytes for package in packages)} MB from {pins['channel']}, "
        f"and {pins['client_megabytes']} MB for the conda client py-rattler.\n"
        f"It takes {pins['unpacked_megabytes']} MB in {folder}.",
        flush=True,
    )
    try:
        install(pins["channel"], packages, folder)
    except (OSError, RuntimeError, subprocess.CalledProcessError) as error:
        sys.exit(f"Rust was not installed: {error}")


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # Ends at once; the next attempt cleans up.
    main(Path(sys.argv[1]))
