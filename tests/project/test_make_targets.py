"""What `make` installs for each target, also for a free-threaded Python, and what it removes."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support import tree
from tests.support.threads import IS_FREE_THREADED

pytestmark = pytest.mark.slow

WITHOUT_EXTENSION = "compileall|scripts.install_release|scripts.pgo"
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


def documented_targets():
    text = tree.text_of("README.md") + tree.text_of("CONTRIBUTING.md")
    names = set(re.findall(r"(?:`|^)make ([a-z-]+)", text, re.MULTILINE))
    with_arguments = {"clean", "compare", "figures", "repeat", "stress"}
    return [
        *sorted(names - with_arguments),
        "figures RECORD=a",
        "repeat ARGS=a",
        *(f"compare-{name}" for name in ("contenders", "sim")),
        *(f"stress-{name}" for name in ("abuse", "explorer", "fuzz", "storm")),
    ]


@pytest.mark.parametrize("goal", documented_targets())
def test_a_target_installs_each_program_before_it_uses_it(goal):
    everything_is_missing = ["--dry-run", "--always-make", "MAKE=true", "VENV=absent"]
    done = run(tree.ROOT, "make", *everything_is_missing, *goal.split())
    assert done.returncode == 0, done.stderr
    # The library's modules and the tests import the extension.
    for use, installation in [
        (r"\bcargo ", "prerequisites.sh"),
        (r"absent/bin/(?!maturin)", "requirements/runtime.txt"),
        (r"-m pytest", "requirements/test.txt"),
        (r"bin/(ruff|mypy|sphinx-build)", "requirements/dev.txt"),
        (rf"bin/(ztransport|python -m (?!{WITHOUT_EXTENSION}))", "develop --locked"),
    ]:
        if used := re.search(use, done.stdout):
            assert installation in done.stdout[: used.start()], used[0]


def test_ci_runs_the_readmes_commands_before_any_other_target():
    readme = re.findall(r"^(make \S+) ", tree.text_of("README.md"), re.MULTILINE)
    ci = re.findall(r"(?:stage|background) (make .*)", tree.text_of(".ci/run"))
    assert ci[:2] == readme == ["make bench", "make test"]


@pytest.mark.skipif(IS_FREE_THREADED, reason="some packages have no wheel for this Python")
@pytest.mark.parametrize("start", ["", "def test_it(): "])
def test_a_skip_for_a_missing_package_is_a_failure(start, tmp_path):
    write(tmp_path / "test_it.py", f"import pytest\n{start}pytest.importorskip('absent')\n")
    done = run(tree.ROOT, sys.executable, "-m", "pytest", "-p", "tests.conftest", tmp_path)
    assert done.returncode != 0
    assert "requirements/test.in" in done.stdout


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
