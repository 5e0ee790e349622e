"""Time a new user's first steps: a fresh install, and the README's example.

`python -m scripts.first_answer WHAT`, where WHAT is anything that pip installs: a wheel, or
`git+file://$PWD` for a fresh clone of this checkout. `--import` measures other imports.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
ANSWER = "b'Hello, Ada'\n"
COMMAND = "from ztransport.cli import main; main()"
IMPORTS = ("asyncio, ztransport", "trio, ztransport")
IMPORT_RUNS = 21
TRIES = 3


def run(*command: str | Path, variables: dict[str, str] | None = None, place: Path = ROOT) -> str:
    """Run a program and return its standard output. Its standard error is not captured."""
    done = subprocess.run(
        [str(part) for part in command],
        cwd=place,
        env=os.environ | (variables or {}),
        check=True,
        stdout=subprocess.PIPE,
        text=True,
    )
    return done.stdout


def check_answer(command: Sequence[str | Path], place: Path) -> None:
    """Run the README's server and client. Raises SystemExit if the client's output is wrong."""
    # Use a loopback address derived from our pid, since the example's port may be taken on
    # 127.0.0.1.
    address = f"127.1.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250 + 1}"
    readme = (ROOT / "README.md").read_text(encoding="utf-8").replace("127.0.0.1", address)
    shutil.rmtree(place, ignore_errors=True)
    place.mkdir(parents=True)
    for name, program in re.findall(r"```python (\w+\.py)\n(.*?)```", readme, re.DOTALL):
        (place / name).write_text(program, encoding="utf-8")
    run(*command, "-c", COMMAND, "certs", "init", "pki", f"server={address}", place=place)
    server = subprocess.Popen([*command, "-u", "server.py"], cwd=place, stdout=subprocess.PIPE)
    try:
        assert server.stdout is not None
        server.stdout.readline()
        # Retry, because the first handshake in an emulator can exceed the handshake timeout.
        for _ in range(TRIES):
            client = subprocess.run(
                [*command, "client.py"], cwd=place, capture_output=True, text=True
            )
            if client.stdout == ANSWER:
                return
    finally:
        server.kill()
        server.wait()
    raise SystemExit(f"the README's client says {client.stdout!r}: {client.stderr}")


def megabytes(folder: Path) -> float:
    """The size of all files below a folder."""
    return sum(file.stat().st_size for file in folder.rglob("*") if file.is_file()) / 1e6


def import_milliseconds(python: Path, names: str) -> float:
    """Return the minimum CPU time of an import, over several fresh interpreters."""
    clock = "time.process_time()"
    program = f"import time; t = {clock}; import {names}; print({clock} - t)"
    return min(float(run(python, "-c", program)) * 1e3 for _ in range(IMPORT_RUNS))


def main() -> None:
    """Install, run the example, and print the times and sizes."""
    parser = argparse.ArgumentParser(prog="python -m scripts.first_answer", description=__doc__)
    parser.add_argument("what")
    parser.add_argument("--import", nargs="+", default=IMPORTS, dest="imports", metavar="NAMES")
    parser.add_argument("--no-example", action="store_true", help="only install and import")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        place = Path(folder, "venv")
        python = place / "bin" / "python"
        began = time.monotonic()
        run(sys.executable, "-m", "venv", place)
        before = megabytes(place)
        subprocess.run([python, "-m", "pip", "install", "--verbose", options.what], check=True)
        spent = os.times()
        busy = spent.children_user + spent.children_system
        print(f"installed after {time.monotonic() - began:.1f} s, {busy:.0f} s of processor time")
        if not options.no_example:
            check_answer([python], Path(folder, "example"))
            print(f"first answer after {time.monotonic() - began:.1f} s")
        (library,) = place.glob("lib/python*/site-packages/ztransport")
        print(
            f"installed: {megabytes(place) - before:.1f} MB, ztransport {megabytes(library):.1f} MB"
        )
        for names in options.imports:
            print(f"import {names}: {import_milliseconds(python, names):.0f} ms")


if __name__ == "__main__":
    main()
