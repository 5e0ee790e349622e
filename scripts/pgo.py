"""`make pgo`: profile-guided optimisation of the extension, for this machine's architecture.

It builds an instrumented wheel, runs scripts/training.py on it, and compiles the extension again
with the profile. `make wheels` uses the same profile for every version of Python.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import tomllib
import zipfile
from pathlib import Path

from scripts.first_answer import ROOT, run

WORK, VENV = ROOT / "target" / "pgo", ROOT / ".venv"
MATURIN, PYTHON = VENV / "bin" / "maturin", VENV / "bin" / "python"


def about_rustc(field: str) -> str:
    """Return a field of `rustc -vV`."""
    found = re.search(rf"^{field}: (.+)$", run("rustc", "-vV"), re.MULTILINE)
    assert found is not None
    return found[1]


def profdata() -> Path:
    """Return an llvm-profdata of rustc's LLVM, and install it if needed. Others cannot merge."""
    major = about_rustc("LLVM version").partition(".")[0]
    of_rustup = Path(run("rustc", "--print", "target-libdir").strip()).parent / "bin"
    prefix = ROOT / "target" / "tools" / f"llvm-{major}"
    conda = ["micromamba", "create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"]
    ways = {
        of_rustup / "llvm-profdata": ["rustup", "component", "add", "llvm-tools"],
        prefix / "bin" / "llvm-profdata": [*conda, str(prefix), f"llvm-tools={major}"],
    }
    installed = shutil.which(f"llvm-profdata-{major}") or next(filter(Path.exists, ways), None)
    if installed:
        return Path(installed)
    for tool, install in ways.items():
        if shutil.which(install[0]) and subprocess.run(install, check=False).returncode == 0:
            return tool
    raise SystemExit(
        f"a profile-guided build needs llvm-profdata of LLVM {major}: "
        "run `rustup component add llvm-tools`, or install micromamba"
    )


def with_flag(flag: str) -> dict[str, str]:
    """Return the variable that adds a flag of rustc. It replaces all others, so it repeats them."""
    config = tomllib.loads((ROOT / ".cargo" / "config.toml").read_text(encoding="utf-8"))
    flags = [*config["build"]["rustflags"], *shlex.split(os.environ.get("RUSTFLAGS", "")), flag]
    return {"CARGO_ENCODED_RUSTFLAGS": "\x1f".join(flags)}


def train() -> dict[str, str]:
    """Record a profile, and return the variables with which a build for this machine uses it.

    That build must name its `--target` too: the names of the profile's functions depend on it.
    """
    tool, counts, profile = profdata(), WORK / "counts", WORK / "ztransport.profdata"
    shutil.rmtree(WORK, ignore_errors=True)
    command = ["build", "--release", "--locked", "--auditwheel", "skip", "--out", str(WORK)]
    target = ["--target", about_rustc("host"), "--interpreter", str(PYTHON)]
    run(MATURIN, *command, *target, variables=with_flag(f"-Cprofile-generate={counts}"))
    with zipfile.ZipFile(next(WORK.glob("*.whl"))) as wheel:
        wheel.extractall(WORK / "package")
    run(PYTHON, "-m", "scripts.training", variables={"PYTHONPATH": str(WORK / "package")})
    run(tool, "merge", "--output", profile, counts)
    return with_flag(f"-Cprofile-use={profile}")


def main() -> None:
    """Replace the extension in .venv by a profile-guided build."""
    variables = train() | {"VIRTUAL_ENV": str(VENV), "PIP_QUIET": "1"}
    target = about_rustc("host")
    run(MATURIN, "develop", "--release", "--locked", "--target", target, variables=variables)


if __name__ == "__main__":
    main()
