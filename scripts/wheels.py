"""`make wheels`: build a wheel for each CPython and architecture, check them, and run them.

Each wheel is checked with auditwheel, and the README's example runs from it in a fresh environment.
The interpreters come from conda-forge, and run under QEMU for the other architecture. A wheel
without an available interpreter is reported as not run, which is a failure if it is for this
machine's own architecture.
"""

from __future__ import annotations

import argparse
import platform
import re
import shutil
import subprocess
import sys
import zipfile
from collections.abc import Sequence
from pathlib import Path

from scripts import guidance
from scripts.first_answer import ROOT, check_answer, run

WORK, OUT = ROOT / "target" / "wheels-work", ROOT / "target" / "wheels"
TOOLS = Path(sys.executable).parent
PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.14t", "3.15")
PLATFORMS = {"x86_64": "linux-64", "aarch64": "linux-aarch64"}
GLIBC = "manylinux_2_17"
WHEEL_BYTES_MAX = 6_000_000
GIL_IS_OFF = "import sys, ztransport.cli, ztransport.sync; assert not sys._is_gil_enabled()"


class NotRun(Exception):
    """No interpreter is available for a wheel; the message gives the reason."""


def variables_for(target: str) -> dict[str, str]:
    """Return the variables of a build. Exits if this machine's profile does not fit it."""
    if target != guidance.about_rustc("host") or not guidance.has_profile(target):
        return guidance.variables(target)
    try:
        return guidance.guided(target)
    except guidance.Unguided as reason:
        raise SystemExit(f"The wheels would not be profile-guided, as {reason}.") from None


def install_target(target: str) -> None:
    """Install Rust's standard library for a target, unless it is there."""
    library = Path(run("rustc", "--print", "target-libdir", "--target", target).strip())
    if not library.is_dir() and shutil.which("rustup"):
        run("rustup", "target", "add", target)
    if not library.is_dir():
        release = guidance.about_rustc("release")
        raise SystemExit(
            f"This Rust cannot build for {target}. Use rustup's: run `rustup toolchain install "
            f"{release}` and set RUSTUP_TOOLCHAIN={release}, or name another --processor."
        )


def build(target: str, pythons: Sequence[str], variables: dict[str, str]) -> None:
    """Build both packages' wheels for one target, with Zig's C compiler and linker."""
    interpreters = [word for python in pythons for word in ("-i", f"python{python}")]
    command = ["build", "--release", "--locked", "--zig", "--compatibility", GLIBC]
    command += ["--target", target, "--out", str(OUT)]
    run(TOOLS / "maturin", *command, *interpreters, variables=variables)
    run(TOOLS / "maturin", *command, variables=variables, place=ROOT / "bench")


def checked(wheel: Path) -> str:
    """Check a wheel's platform tag, contents and size, and return the size. Exits on failure."""
    report = run(TOOLS / "auditwheel", "show", wheel)
    if f'"{GLIBC}_' not in re.sub(r"\s+", " ", report):
        raise SystemExit(f"{wheel.name} is no {GLIBC} wheel:\n{report}")
    with zipfile.ZipFile(wheel) as archive:
        names = archive.namelist()
    if not any(name.endswith("/THIRD-PARTY-LICENSES.txt") for name in names):
        raise SystemExit(f"{wheel.name} lacks the licences of its dependencies")
    if any(name.endswith(".pyc") for name in names):
        raise SystemExit(f"{wheel.name} has bytecode, with this machine's paths: exclude it")
    size = wheel.stat().st_size
    if size >= WHEEL_BYTES_MAX:
        raise SystemExit(f"{wheel.name} has {size:,} bytes, which is {WHEEL_BYTES_MAX:,} or more")
    return f"{size / 1e6:.1f} MB"


def environment(name: str, system: str, *packages: str) -> Path:
    """Create a fresh conda-forge environment. Raises NotRun if the packages are unavailable."""
    place = WORK / name
    shutil.rmtree(place, ignore_errors=True)
    command = ["create", "--yes", "--quiet", "--channel", "conda-forge", "--platform", system]
    try:
        run("micromamba", *command, "--prefix", place, *packages)
    except FileNotFoundError:
        raise NotRun("micromamba is not installed here") from None
    except subprocess.CalledProcessError:
        raise NotRun(f"conda-forge does not give {' '.join(packages)} for {system}") from None
    return place


def emulator(processor: str) -> list[str | Path]:
    """Return the command prefix that emulates an architecture; empty for this machine's own."""
    here = platform.machine()
    if processor == here:
        return []
    place = environment(f"qemu-{processor}", PLATFORMS[here], f"qemu-execve-{processor}")
    libraries = place / f"{processor}-conda-linux-gnu" / "sysroot"
    return [place / "bin" / f"qemu-execve-{processor}", "-L", libraries]


def interpreter(python: str, processor: str) -> Path:
    """A fresh environment with this version of Python."""
    package = "python-freethreading" if python.endswith("t") else "python"
    version = python.removesuffix("t")
    return environment(f"python-{processor}", PLATFORMS[processor], f"{package}={version}")


def examined(wheel: Path) -> str:
    """Run the README's example from a wheel, and describe the outcome.

    Exits if the wheel is for this machine and cannot run, since a release would ship it untested.
    """
    tag = re.search(r"-cp3\d+-cp3(\d+t?)-.*_(x86_64|aarch64)\.whl$", wheel.name)
    assert tag is not None
    python, processor = f"3.{tag[1]}", tag[2]
    is_free_threaded = python.endswith("t")
    try:
        emulated = emulator(processor)
        place = interpreter(python, processor)
        # uv takes the ABI from an interpreter, which must run here.
        native = interpreter(python, platform.machine()) if emulated and is_free_threaded else place
    except NotRun as reason:
        if processor == platform.machine():
            raise SystemExit(f"{wheel.name} was not run: {reason}") from None
        return f"not run: {reason}"
    # Install with a native uv, because pip would take minutes in an emulator.
    packages = place / "lib" / f"python{python}" / "site-packages"
    system: list[str | Path] = ["--python-platform", f"{processor}-manylinux_2_28"]
    if is_free_threaded:
        system += ["--python", native / "bin" / "python"]
    else:
        system += ["--python-version", python]
    command = ["pip", "install", "--quiet", "--only-binary", ":all:", *system, "--target"]
    run(TOOLS / "uv", *command, packages, wheel)
    check_answer([*emulated, place / "bin" / "python"], WORK / "example")
    if is_free_threaded:
        run(*emulated, place / "bin" / "python", "-c", GIL_IS_OFF, place=WORK)
    return "runs the README's example"


def check_complete(pythons: Sequence[str], processors: Sequence[str]) -> None:
    """Exit if a wheel is missing."""
    names = [f"ztransport-*-cp{python.replace('.', '')}-*" for python in pythons]
    wanted = [f"{name}_{one}.whl" for name in [*names, "ztransport_bench-*"] for one in processors]
    if missing := [pattern for pattern in wanted if not any(OUT.glob(pattern))]:
        raise SystemExit(f"{OUT} has no {', '.join(missing)}: build them, or name fewer")


def main() -> None:
    """Build the wheels unless `--built` is given, check them, and print a line for each."""
    parser = argparse.ArgumentParser(prog="make wheels", description=__doc__)
    parser.add_argument("--python", nargs="+", choices=PYTHONS, default=PYTHONS)
    parser.add_argument("--processor", nargs="+", choices=PLATFORMS, default=tuple(PLATFORMS))
    parser.add_argument("--built", action="store_true", help="check the wheels that are there")
    options = parser.parse_args()
    if not options.built:
        targets = [f"{processor}-unknown-linux-gnu" for processor in options.processor]
        variables = {target: variables_for(target) for target in targets}
        for target in targets:
            install_target(target)
        shutil.rmtree(OUT, ignore_errors=True)
        for target in targets:
            build(target, options.python, variables[target])
    check_complete(options.python, options.processor)
    for wheel in sorted(OUT.glob("ztransport-*.whl")):
        print(f"{wheel.name}: {checked(wheel)}, {examined(wheel)}", flush=True)
    for wheel in sorted(OUT.glob("ztransport_bench-*.whl")):
        print(f"{wheel.name}: {checked(wheel)}", flush=True)


if __name__ == "__main__":
    main()
