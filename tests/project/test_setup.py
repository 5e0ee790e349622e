"""`make` sets up a checkout wherever it is unpacked, and whatever an earlier attempt has left."""

import hashlib
import os
import re
import shutil
import subprocess
import sys
import tomllib
import zipfile

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support import tree

AWKWARD = """José's "new" $HOME `x` (1) [a] & b; #50% *\\n!"""
METADATA = "maturin-1.dist-info/METADATA"
# This package takes maturin's place, and links an empty program: the real build takes minutes.
RECORDING_MATURIN = {
    "recorder.py": """import os, subprocess
def main():
    print("paths:", os.environ["VIRTUAL_ENV"], os.environ.get("CARGO"))
    print("plain:", os.environ["ZTRANSPORT_WHY_NO_PGO"])
    assert "CONDA_PREFIX" not in os.environ, "maturin would refuse it beside VIRTUAL_ENV"
    with open("main.rs", "w") as source:
        source.write("fn main() {}")
    flags = os.environ.get("CARGO_BUILD_RUSTFLAGS", "").split()
    return subprocess.call(["rustc", *flags, "main.rs", "--out-dir", os.getcwd()])
""",
    METADATA: "Metadata-Version: 2.1\nName: maturin\nVersion: 1\n",
    "maturin-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n",
    "maturin-1.dist-info/entry_points.txt": "[console_scripts]\nmaturin = recorder:main\n",
    "maturin-1.dist-info/RECORD": "",
}


def write_checkout(folder, wheel):
    shutil.copytree(tree.ROOT / "scripts", folder / "scripts")
    for name in ("bench", "requirements"):
        (folder / name).mkdir()
    for name in ("Makefile", "Cargo.toml", "Cargo.lock", "pyproject.toml", "bench/pyproject.toml"):
        shutil.copy(tree.ROOT / name, folder / name)
    with zipfile.ZipFile(wheel, "w") as archive:
        for name, text in RECORDING_MATURIN.items():
            archive.writestr(name, text)
    digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
    (folder / "requirements/runtime.txt").write_text(f"{wheel} --hash=sha256:{digest}\n")


def leave_interrupted(venv):
    """Make an environment without pip, and with only the metadata of a package."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", venv], check=True)
    (packages,) = venv.glob("lib/*/site-packages")
    (packages / METADATA).parent.mkdir()
    (packages / METADATA).write_text(RECORDING_MATURIN[METADATA])


@pytest.mark.sample("fresh")
@pytest.mark.slow
@pytest.mark.parametrize("is_interrupted", [False, True], ids=["fresh", "interrupted"])
def test_make_builds_in_a_path_with_the_special_characters_of_the_shell(is_interrupted, tmp_path):
    folder = tmp_path / AWKWARD
    write_checkout(folder, tmp_path / "maturin-1-py3-none-any.whl")
    if is_interrupted:
        leave_interrupted(folder / ".venv")
    python = sys.executable.replace("$", "$$")
    command = ["make", ".venv/.stamp-extension", f"PYTHON={python}", "GRPCIO=yes"]
    variables = os.environ | {"MAKEFLAGS": "", "PIP_NO_INDEX": "1", "CONDA_PREFIX": str(tmp_path)}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert f"paths: {folder}/.venv {folder}/scripts/cargo_both.sh\n" in done.stdout
    assert done.stdout.count("plain: there is no profile") == done.stdout.count("paths:") == 3
    assert done.stderr.count("not profile-guided") == 1
    assert done.stdout.count("the first build takes") == 1
    assert not re.search("install_locked|--locked", done.stdout + done.stderr)


@pytest.mark.slow
def test_missing_proxies_are_found_before_the_library_is_built():
    check = "from scripts import proxies; print(proxies.missing())"
    built, unbuilt = (
        subprocess.check_output([sys.executable, "-c", first + check], cwd=tree.ROOT)
        for first in ("", "import sys; sys.modules['ztransport'] = None; ")
    )
    assert unbuilt == built


@pytest.mark.slow
@pytest.mark.parametrize(
    ("programs", "remedy"),
    [
        ({}, "https://sh.rustup.rs | sh"),
        ({"cargo": "echo cargo 1.87.0"}, "https://sh.rustup.rs | sh"),
        ({"cargo": "echo cargo 1.87.0", "rustup": ""}, "rustup update stable"),
        ({"cargo": "exit 1", "rustup": ""}, "rustup default stable"),
        ({"env": ""}, "/env\n"),
        ({"cargo": "echo cargo 1.88.0"}, ""),
    ],
    ids=["no Rust", "old package", "old toolchain", "no toolchain", "not on PATH", "sufficient"],
)
def test_an_unusable_rust_is_reported_with_the_command_that_helps(programs, remedy, tmp_path):
    for name in ("awk", "bash", "uname"):
        (tmp_path / name).symlink_to(shutil.which(name))
    for name, line in {"cc": "", **programs}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    command = [tree.ROOT / "scripts/prerequisites.sh", sys.executable]
    variables = os.environ | {"PATH": tmp_path, "CARGO_HOME": tmp_path}
    done = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert done.returncode == (2 if remedy else 0)
    assert remedy in done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "profile"),
    [("", "brief"), ("--label=a --seed 1", "brief"), ("--profile full", "full"), ("--size 1", "")],
)
def test_make_bench_is_brief_unless_its_arguments_choose_what_to_measure(given, profile):
    command = ["make", "--dry-run", "bench", f"BENCH_ARGS={given}"]
    variables = os.environ | {"MAKEFLAGS": ""}
    text = subprocess.check_output(command, cwd=tree.ROOT, env=variables, text=True)
    assert re.findall(r"--profile (\w+)", text.partition("bench run")[2]) == profile.split()


def pins(lock):
    return set(re.findall(r"^(\S+)==(\S+)", tree.text_of(f"requirements/{lock}.txt"), re.MULTILINE))


@pytest.mark.parametrize("lock", ["runtime", "test", "dev", "notebook"])
def test_each_lock_of_the_venv_has_every_dependency_and_agrees_with_the_others(lock):
    texts = re.findall(r"^\w[^#\n]*", tree.text_of(f"requirements/{lock}.in"), re.MULTILINE)
    for file in ("pyproject.toml", "bench/pyproject.toml"):
        texts += tomllib.loads(tree.text_of(file))["project"]["dependencies"]
    needed = {canonicalize_name(Requirement(text).name) for text in texts} - {"ztransport"}
    assert needed - dict(pins(lock)).keys() == set(), "run `make lock`"
    assert dict(pins(lock) - pins("dev")).keys() & dict(pins("dev")).keys() == set()


@pytest.mark.slow
def test_the_proto_files_compile_in_a_path_with_an_accent(tmp_path):
    folder = tmp_path / AWKWARD
    shutil.copytree(tree.ROOT / "tests/support", folder / "tests/support")
    command = [sys.executable, "-m", "tests.support.servicers"]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
