"""What `make help`, `make format` and `make clean` do, and what a free-threaded Python gets."""

import os
import re
import shutil
import subprocess

import pytest

from tests.support import tree

pytestmark = pytest.mark.slow

CREATED = [
    ".venv/bin/ztransport-load",
    ".venv/.stamp-extension",
    "target/release/ztransport-load",
    "rust/fuzz/target/debug/fuzzer",
    "python/ztransport/_ztransport.cpython-311-x86_64-linux-gnu.so",
    "docs/_build/index.html",
    "results/run/manifest.json",
    *(f"{folder}/__pycache__/a.pyc" for folder in ("bench", "examples", "scripts", "tests")),
]


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def files(folder):
    return {path for path in folder.rglob("*") if not path.is_dir()}


def run(folder, *command):
    """Run a command without the outer make's variables, and away from a shared build folder."""
    kept = ("PATH", "HOME", "CARGO_HOME", "RUSTUP_")
    variables = {name: value for name, value in os.environ.items() if name.startswith(kept)}
    variables |= {"CARGO_TARGET_DIR": "target", "CARGO_BUILD_BUILD_DIR": "target"}
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


@pytest.fixture
def checkout(tmp_path):
    folder = tmp_path / "a checkout"
    for name in ("scripts", "requirements"):
        shutil.copytree(tree.ROOT / name, folder / name, ignore=shutil.ignore_patterns("__pyc*"))
    shutil.copy(tree.ROOT / "Makefile", folder)
    write(folder / "Cargo.toml", '[workspace]\n[package]\nname = "empty"\n')
    write(folder / "src/lib.rs")
    return folder


def build(checkout):
    for name in CREATED:
        write(checkout / name)
    write(checkout / "target/CACHEDIR.TAG", "Signature: 8a477f597d28d172789f06886806bc55\n")


def test_help_begins_with_the_everyday_targets(checkout):
    everyday, others, *_ = run(checkout, "make").stdout.split("\n\n")
    assert {"bench", "test", "test-slow", "format"} <= set(re.findall(r"make (\S+)", everyday))
    assert "make stress" in others


def test_formatting_compiles_nothing(checkout):
    commands = run(checkout, "make", "--dry-run", "format").stdout
    assert "cargo fmt --all\n" in commands
    assert "ruff format .\n" in commands
    assert "develop" not in commands


def test_clean_removes_what_make_created_and_nothing_else(checkout):
    write(checkout / "rust/fuzz/artifacts/crash")
    before = files(checkout)
    build(checkout)
    assert run(checkout, "make", "clean").returncode == 0
    assert files(checkout) == before
    assert not (checkout / ".venv").exists()


def test_clean_empties_mount_points(checkout):
    namespace = ["unshare", "--map-root-user", "--mount", "sh", "-ec"]
    before = files(checkout)
    build(checkout)
    mount = "mount --bind .venv .venv; mount --bind target target"
    if not shutil.which("unshare") or run(checkout, *namespace, mount).returncode:
        pytest.skip("needs a mount namespace")
    done = run(checkout, *namespace, f"{mount}; make clean")
    assert (done.returncode, done.stderr) == (0, "")
    assert files(checkout) == before


@pytest.mark.parametrize("name", [".venv", "target"])
def test_clean_removes_a_symbolic_link_but_not_its_destination(name, checkout, tmp_path):
    build(checkout)
    shared = (checkout / name).rename(tmp_path / "shared")
    (checkout / name).symlink_to(shared)
    before = files(shared)
    assert run(checkout, "make", "clean").returncode == 0
    assert not (checkout / name).is_symlink()
    assert files(shared) >= before


def test_clean_reports_what_it_cannot_remove(checkout):
    build(checkout)
    done = run(checkout, "make", "clean", "VENV=.")
    assert done.returncode == 2
    assert "'.'" in done.stderr
    assert (checkout / "Makefile").exists()


@pytest.mark.parametrize(
    ("abi_flags", "grpcio", "left_out"),
    [
        ("", [], set()),
        ("", ["GRPCIO=no"], {"grpcio"}),
        ("t", [], {"grpcio", "gevent", "py-rattler", "sslyze"}),
        ("t", ["GRPCIO=yes"], {"gevent", "py-rattler", "sslyze"}),
    ],
)
def test_packages_without_a_wheel_are_left_out(abi_flags, grpcio, left_out, checkout):
    write(checkout / "python3", f"#!/bin/sh\necho {abi_flags}\n")
    (checkout / "python3").chmod(0o755)
    goals = [".venv/.stamp-requirements", "scanner"]
    commands = run(checkout, "make", "--dry-run", *goals, "PYTHON=./python3", *grpcio).stdout
    locks = re.findall(r"install_locked.sh \S+ \S+ (.*)", commands)
    locked = run(checkout, "bash", "-c", f"cat {' '.join(locks)}").stdout
    installed = set(re.findall(r"^(\S+)==", locked, re.MULTILINE))
    assert {"trio", "grpcio", "gevent", "py-rattler", "sslyze"} - installed == left_out
