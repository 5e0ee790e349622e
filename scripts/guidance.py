"""Lets a release build use the profile in rust/profile, if that was recorded for such a build.

A profile names functions by their symbols. Cargo derives those from the compiler, the target, the
release settings, and each crate's version and features, but not from the checkout's path or the
version of Python. With other symbols a profile does nothing, so the build is plain and says why.
An edited function only loses its own part of the profile.

As a program, this prints the variables of a release build for the shell.
"""

from __future__ import annotations

import hashlib
import json
import lzma
import os
import re
import shlex
import subprocess
import sys
import tempfile
import tomllib
from contextlib import suppress
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[1]
PROFILES = ROOT / "rust" / "profile"
REASON = "ZTRANSPORT_WHY_NO_PGO"
"""The extension stores this variable, for the benchmark's manifest and `bench doctor`."""
SEPARATOR = "\x1f"
PROBE = {
    "Cargo.toml": 'package.name = "probe"\nlib.path = "lib.rs"\n[workspace]',
    "lib.rs": "",
    "build.rs": """fn main() {
        let flags = std::env::var("CARGO_ENCODED_RUSTFLAGS").unwrap();
        std::fs::write("flags", flags).unwrap();
    }""",
}
"""The files of a crate whose build script saves the flags of its build."""


class Unguided(Exception):
    """No profile fits this build. The message gives the cause, and after a colon the remedy."""


def output(*command: str) -> str:
    """Return what a program of the Rust toolchain prints."""
    try:
        return subprocess.check_output(command, cwd=ROOT, text=True).strip()
    except (OSError, subprocess.CalledProcessError):
        raise Unguided(
            f"`{command[0]}` was missing or failed before the build: run `make build` in a checkout"
        ) from None


def about_rustc(field: str) -> str:
    """Return a field of `rustc -vV`."""
    lines = output(os.environ.get("RUSTC", "rustc"), "-vV").splitlines()
    return dict(line.split(": ", 1) for line in lines[1:])[field]


def read_toml(path: Path) -> dict[str, Any]:
    """Return a file's tables; none if there is no such file."""
    return tomllib.loads(path.read_text(encoding="utf-8")) if path.is_file() else {}


def compiler() -> list[str]:
    """Return the versions of rustc and Cargo."""
    return [output(os.environ.get("RUSTC", "rustc"), "--version"), output("cargo", "--version")]


def crates(target: str) -> list[str]:
    """Return each crate of the extension, with its version and features."""
    command = ["cargo", "tree", "--quiet", "--package=ztransport-py", f"--target={target}"]
    command += ["--edges=no-dev", "--prefix=none", "--color=never", "--format={p} [{f}]"]
    # A source distribution lacks some of the workspace, so Cargo must prune its lock file.
    if not (ROOT / "PKG-INFO").exists():
        command.append("--locked")
    lines = [line.removesuffix(" (*)") for line in output(*command).splitlines()]
    return sorted({re.sub(r" \(/.*\)", "", line) for line in lines})


def describe(target: str) -> dict[str, Any]:
    """Return all that the symbols of a release build depend on."""
    overrides = {
        name: value for name, value in os.environ.items() if "CARGO_PROFILE_RELEASE_" in name
    }
    settings = read_toml(ROOT / "Cargo.toml")["profile"]["release"] | overrides
    return {"compiler": compiler(), "settings": settings, "crates": crates(target)}


def store(target: str, profile: bytes) -> None:
    """Replace a target's profile, and the description of the build that it fits."""
    description = json.dumps(describe(target), indent=2)
    PROFILES.mkdir(exist_ok=True)
    (PROFILES / f"{target}.profdata.xz").write_bytes(lzma.compress(profile))
    (PROFILES / f"{target}.json").write_text(f"{description}\n", encoding="utf-8")


def has_profile(target: str) -> bool:
    """Whether a profile was recorded for a target."""
    return (PROFILES / f"{target}.json").exists()


def check_fit(target: str) -> None:
    """Raise `Unguided` unless the target's profile was recorded for a build like this one."""
    if target != about_rustc("host"):
        raise Unguided(f"it is cross-compiled: build it on {target}")
    if not has_profile(target):
        raise Unguided(f"there is no profile for {target}: record one with `make pgo`")
    recorded = json.loads((PROFILES / f"{target}.json").read_text(encoding="utf-8"))
    for wanted, found in zip(recorded["compiler"], compiler(), strict=True):
        if wanted != found:
            raise Unguided(
                f"the profile is for {wanted}, not {found}: build with that release of Rust, "
                "which make downloads into a new .venv, or record a profile with `make pgo`"
            )
    current = describe(target)
    stale = "the profile is stale, because {} changed: record it again with `make pgo`"
    if differing := set(recorded["crates"]) ^ set(current["crates"]):
        first, *others = sorted({crate.split()[0] for crate in differing})
        raise Unguided(stale.format(f"the crate {first}" + (" and others" if others else "")))
    if recorded["settings"] != current["settings"]:
        raise Unguided(stale.format("Cargo's release settings"))


def unpacked(target: str) -> Path:
    """Unpack a profile. It is written once, because Cargo compiles again if the file is newer."""
    packed = (PROFILES / f"{target}.profdata.xz").read_bytes()
    folder = ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "profiles"
    path = folder / f"{hashlib.sha256(packed).hexdigest()[:16]}.profdata"
    if not path.exists():
        folder.mkdir(parents=True, exist_ok=True)
        partial = path.with_suffix(f".{os.getpid()}")
        partial.write_bytes(lzma.decompress(packed))
        partial.rename(path)
    return path


def cargos_flags(target: str) -> list[str]:
    """Return the flags that Cargo would give rustc, from all of its variables and files.

    Stable Cargo tells them only to a build script. Its own `--config` could not add ours, because
    it uses just the first of four sources that has any flags.
    """
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for file, text in PROBE.items():
            (folder / file).write_text(text, encoding="utf-8")
        command = ["cargo", "check", "--quiet", "--offline", f"--target={target}"]
        command += [f"--manifest-path={folder}/Cargo.toml", f"--target-dir={folder}/target"]
        # The flags may be wrong for an empty library, so only the script's output counts.
        with suppress(OSError):
            subprocess.run(command, cwd=ROOT, capture_output=True, check=False)
        if not (folder / "flags").exists():
            raise Unguided(
                "Cargo could not run a build script: check `cargo` and its settings, and that "
                f"programs may run in {folder.parent}"
            )
        encoded = (folder / "flags").read_text(encoding="utf-8")
    return encoded.split(SEPARATOR) if encoded else []


def with_flags(target: str, flags: list[str]) -> dict[str, str]:
    """Return the variables of a build with these flags of rustc, and with the project's own.

    Only one variable can hold a path with spaces. It replaces all other flags, so it repeats them.
    A named target keeps the flags from build scripts, and gives the same symbols as in the wheels.
    """
    own = read_toml(ROOT / ".cargo" / "config.toml").get("build", {}).get("rustflags", [])
    if SEPARATOR.join(own) not in SEPARATOR.join(flags):
        flags = [*own, *flags]
    return {"CARGO_BUILD_TARGET": target, "CARGO_ENCODED_RUSTFLAGS": SEPARATOR.join(flags)}


def guided(target: str) -> dict[str, str]:
    """Return the variables of a guided build. Raises `Unguided` if no profile fits."""
    flags = cargos_flags(target)
    if any(re.search("profile-(use|generate)", flag) for flag in flags):
        return {}
    check_fit(target)
    # Otherwise LLVM warns of each function that was edited, or that differs between Pythons.
    quiet = "-Cllvm-args=-no-pgo-warn-mismatch"
    return with_flags(target, [*flags, f"-Cprofile-use={unpacked(target)}", quiet])


def variables(target: str | None = None) -> dict[str, str]:
    """Return the variables of a release build, and say so if it will be plain."""
    try:
        return guided(target or os.environ.get("CARGO_BUILD_TARGET") or about_rustc("host"))
    except Unguided as reason:
        print(f"This build is not profile-guided, and so is slower, as {reason}.", file=sys.stderr)
        return {REASON: str(reason)}


if __name__ == "__main__":
    for name, value in variables().items():
        print(f"export {name}={shlex.quote(value)}")
