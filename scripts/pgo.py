"""`make pgo`: record the profile that guides release builds, for this compiler and architecture.

It builds an instrumented wheel, runs scripts/training on it, and stores the profile in
rust/profile. scripts/guidance.py gives it to the builds of make, pip and `make wheels`.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import zipfile
from pathlib import Path

from scripts import guidance
from scripts.first_answer import ROOT, run
from scripts.guidance import about_rustc

WORK, VENV = ROOT / "target" / "pgo", ROOT / ".venv"
MATURIN, PYTHON = VENV / "bin" / "maturin", VENV / "bin" / "python"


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
        if shutil.which(install[0]):
            subprocess.run(install, check=False)
        # rustup's toolchain may not be the one in use.
        if tool.exists():
            return tool
    raise SystemExit(
        f"a profile-guided build needs llvm-profdata of LLVM {major}: "
        "run `rustup component add llvm-tools`, or install micromamba"
    )


def instrumented(target: str) -> Path:
    """Build the package with counters in its extension, and return the folder that has it."""
    shutil.rmtree(WORK, ignore_errors=True)
    command = ["build", "--release", "--locked", "--auditwheel", "skip", "--out", str(WORK)]
    variables = guidance.with_flags(target, [*guidance.cargos_flags(target), "-Cprofile-generate"])
    run(MATURIN, *command, "--interpreter", PYTHON, variables=variables)
    with zipfile.ZipFile(next(WORK.glob("*.whl"))) as wheel:
        wheel.extractall(WORK / "package")
    return WORK / "package"


def train(package: Path, tool: Path) -> bytes:
    """Run the training load on an instrumented package, and return its profile."""
    # LLVM would take a % in the checkout's path for a placeholder.
    with tempfile.TemporaryDirectory() as counts:
        variables = {"PYTHONPATH": str(package), "LLVM_PROFILE_FILE": f"{counts}/%p.profraw"}
        run(PYTHON, "-m", "scripts.training", variables=variables)
        profile = Path(counts, "merged.profdata")
        run(tool, "merge", "--output", profile, *Path(counts).glob("*.profraw"))
        return profile.read_bytes()


def main() -> None:
    """Replace the profile of this machine's architecture."""
    target, tool = about_rustc("host"), profdata()
    package = instrumented(target)
    print("Running the training load, which takes about a minute", flush=True)
    guidance.store(target, train(package, tool))
    print(f"Recorded the profile for {target} in rust/profile")


if __name__ == "__main__":
    main()
