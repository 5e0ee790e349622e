"""Unpack nginx and HAProxy under target/proxies if the system lacks them. It needs no root.

The builds are Debian's, by apt, or else conda-forge's nginx, by micromamba. If neither is
available, that is no error: the benchmark then uses its built-in relay, and notes that.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
import tempfile
from pathlib import Path

from ztransport_bench import proxies
from ztransport_bench.proxies.model import UNPACKED

DEBIAN = {"nginx": ("nginx", "libnginx-mod-stream"), "haproxy": ("haproxy",)}
STEP_S_MAX = 120
LAUNCHER = '#!/bin/sh\nLD_LIBRARY_PATH={libraries} exec {program} "$@"\n'


def missing() -> list[str]:
    """List the proxies that this machine lacks, or has only as a third-party PyPI build."""
    tools, _ = proxies.found()
    return [name for name in DEBIAN if name not in tools or tools[name].is_repack]


def run(*command: str | Path) -> None:
    """Run a step quietly. Raises OSError or SubprocessError."""
    subprocess.run(command, check=True, capture_output=True, timeout=STEP_S_MAX)


def from_debian(names: list[str]) -> None:
    """Download the packages and the libraries that the system lacks, and unpack them."""
    with tempfile.TemporaryDirectory() as folder:
        lists, archives = Path(folder, "lists"), Path(folder, "archives")
        for one in (lists, archives):
            (one / "partial").mkdir(parents=True)
        private = (f"Dir::State::lists={lists}", f"Dir::Cache={folder}", "Debug::NoLocking=true")
        apt = ["apt-get", *(f"--option={one}" for one in private)]
        run(*apt, "update")
        packages = [package for name in names for package in DEBIAN[name]]
        run(
            *apt,
            "install",
            "--download-only",
            "--reinstall",
            "--no-install-recommends",
            "--yes",
            *packages,
        )
        for package in archives.glob("*.deb"):
            run("dpkg-deb", "--extract", package, UNPACKED)
    for name in names:
        link(name, UNPACKED / "usr/sbin" / name)


def from_conda_forge(names: list[str]) -> None:
    """Install nginx; conda-forge has no HAProxy."""
    if "nginx" in names:
        prefix = UNPACKED / "conda"
        run(
            "micromamba", "create", "--yes", "--channel", "conda-forge", "--prefix", prefix, "nginx"
        )
        link("nginx", next(prefix.glob("sbin/nginx"), prefix / "bin/nginx"))


def link(name: str, program: Path) -> None:
    """Write a launcher script that runs a program with the unpacked shared libraries."""
    libraries = ":".join(map(str, [UNPACKED / "usr/lib", *UNPACKED.glob("**/lib/*-linux-gnu*")]))
    script = UNPACKED / "bin" / name
    script.write_text(
        LAUNCHER.format(libraries=shlex.quote(libraries), program=shlex.quote(str(program)))
    )
    script.chmod(0o755)


def main() -> None:
    """Try each source for what is still missing."""
    for source, tool, name in (
        (from_debian, "apt-get", "Debian"),
        (from_conda_forge, "micromamba", "conda-forge"),
    ):
        if (names := missing()) and shutil.which(tool):
            print(f"Unpacking {' and '.join(names)} from {name} into target/proxies", flush=True)
            try:
                (UNPACKED / "bin").mkdir(parents=True, exist_ok=True)
                source(names)
            except (OSError, subprocess.SubprocessError) as error:
                lines = (
                    (getattr(error, "stderr", None) or b"").decode(errors="replace").splitlines()
                )
                print(f"That failed: {lines[-1] if lines else error}")


if __name__ == "__main__":
    main()
