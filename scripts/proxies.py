"""Unpack nginx and HAProxy under target/proxies if the system lacks them. It needs no root.

The builds are Debian's, by apt. If they are not available, that is no error: the benchmark then
uses its built-in relay, and notes that. The arguments name further programs, such as redis-server,
which a test of the benchmark measures.
`make bench` runs this beside the compiler, so nothing that it imports may import ztransport.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

from ztransport_bench import BenchError, proxies
from ztransport_bench.proxies.model import UNPACKED, on_path

PROXIES = ("nginx", "haproxy")
DEBIAN = {
    "nginx": ("usr/sbin", "nginx", "libnginx-mod-stream"),
    "haproxy": ("usr/sbin", "haproxy"),
    "redis-server": ("usr/bin", "redis-server", "redis-tools"),
}
"""The folder of each program, and its packages."""
LAUNCHER = '#!/bin/sh\nLD_LIBRARY_PATH={libraries} exec {program} "$@"\n'


def missing(*others: str) -> list[str]:
    """List the programs that this machine lacks, or has only as a third-party PyPI build."""
    return [name for name in (*PROXIES, *others) if not is_installed(name)]


def is_installed(name: str) -> bool:
    """Whether the benchmark finds a usable build of this program that is not from PyPI."""
    if name not in PROXIES:
        return any(on_path(name))
    try:
        return not proxies.KINDS[name].find().is_repack
    except BenchError:
        return False


def run(*command: str | Path) -> None:
    """Run a step quietly. Raises OSError or SubprocessError."""
    subprocess.run(command, check=True, capture_output=True)


def from_debian(names: list[str]) -> None:
    """Download the packages and the libraries that the system lacks, and unpack them."""
    packages = [package for name in names for package in DEBIAN[name][1:]]
    run(Path(__file__).with_name("unpack_debian.sh"), UNPACKED, *packages)
    for name in names:
        link(name, UNPACKED / DEBIAN[name][0] / name)


def link(name: str, program: Path) -> None:
    """Write a launcher script that runs a program with the unpacked shared libraries."""
    folders = [UNPACKED / "usr/lib", *UNPACKED.glob("**/lib/*-linux-gnu*")]
    # The loader would split an absolute path at a semicolon.
    libraries = ":".join(f"$ORIGIN/{os.path.relpath(one, program.parent)}" for one in folders)
    script = UNPACKED / "bin" / name
    script.write_text(
        LAUNCHER.format(libraries=shlex.quote(libraries), program=shlex.quote(str(program)))
    )
    script.chmod(0o755)


def main() -> None:
    """Unpack what is missing, and say if that has given nothing usable."""
    names = missing(*sys.argv[1:])
    if not (names and shutil.which("apt-get")):
        return
    print(f"Unpacking {' and '.join(names)} from Debian into target/proxies", flush=True)
    try:
        (UNPACKED / "bin").mkdir(parents=True, exist_ok=True)
        from_debian(names)
    except (OSError, subprocess.SubprocessError) as error:
        lines = (getattr(error, "stderr", None) or b"").decode(errors="replace").splitlines()
        print(f"That failed: {lines[-1] if lines else error}")
    else:
        if unusable := missing(*sys.argv[1:]):
            print(f"That gave no usable {' or '.join(unusable)}: see ztransport bench doctor")


if __name__ == "__main__":
    main()
