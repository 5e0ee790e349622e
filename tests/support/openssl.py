"""Runs the openssl command, to test against keys and certificates that we did not generate."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

OPENSSL = shutil.which("openssl")
BASH = shutil.which("bash")
TIMEOUT_S = 60

needs_openssl = pytest.mark.skipif(
    OPENSSL is None or BASH is None, reason="needs the commands openssl and bash"
)


def openssl(*arguments: str) -> bytes:
    """Run openssl, which must succeed, and return its standard output."""
    assert OPENSSL is not None
    command = [OPENSSL, *arguments]
    done = subprocess.run(command, capture_output=True, timeout=TIMEOUT_S, check=False)
    assert done.returncode == 0, done.stderr.decode()
    return done.stdout


def shell(script: str, folder: Path) -> None:
    """Run a bash script in a folder, and accept the default at every prompt."""
    assert BASH is not None
    done = subprocess.run(
        [BASH, "-euo", "pipefail", "-c", f"exec < <(yes '')\n{script}"],
        cwd=folder,
        capture_output=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stderr.decode()
