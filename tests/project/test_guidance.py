"""A release build uses the profile if that fits, and otherwise is plain and says why."""

import json
import os
import shutil
import subprocess
import sys
import tomllib

import pytest

from scripts import guidance, wheels
from tests.support import tree, versions

X86 = "x86_64-unknown-linux-gnu"
MANIFEST = """
[package]
name = "ztransport-py"
version = "1.0.0"
edition = "2021"
[features]
default = []
extra = []
[profile.release]
lto = "fat"
[workspace]
"""
# This takes the place of maturin's backend, whose build takes minutes.
MATURIN = """
import os
def get_maturin_pep517_args(settings):
    return settings["maturin.build-args"].split()
def build_wheel(*_):
    return os.environ.get("CARGO_ENCODED_RUSTFLAGS", "")
build_editable = build_wheel
"""


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    """A workspace of one crate, with a profile that was recorded for it."""
    folder = tmp_path / "José's (new) 50% $HOME"
    (folder / "src").mkdir(parents=True)
    (folder / "src/lib.rs").touch()
    (folder / "Cargo.toml").write_text(MANIFEST)
    shutil.copytree(tree.ROOT / ".cargo", folder / ".cargo")
    (folder / "rust").mkdir()
    for name in list(os.environ):
        if name.endswith("RUSTFLAGS") or name.startswith(("CARGO_TARGET", "CARGO_BUILD")):
            monkeypatch.delenv(name)
    monkeypatch.setattr(guidance, "ROOT", folder)
    monkeypatch.setattr(guidance, "PROFILES", folder / "rust/profile")
    lock(folder)
    guidance.store(host(), b"counts")
    return folder


def host():
    return guidance.about_rustc("host")


def lock(folder):
    subprocess.run(["cargo", "generate-lockfile", "--quiet", "--offline"], cwd=folder, check=True)


def edit(path, old, new):
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def flags():
    return guidance.variables()["CARGO_ENCODED_RUSTFLAGS"].split("\x1f")


def reason(capsys, target=None):
    """Return why a build is plain, which it must both print and pass to the extension."""
    ((name, text),) = guidance.variables(target).items()
    assert f'option_env!("{name}")' in tree.text_of("rust/py/src/built.rs")
    assert text in capsys.readouterr().err
    return text


@pytest.mark.slow
def test_a_profile_that_fits_is_unpacked_once_and_outlasts_an_edit(checkout):
    before = flags()
    (profile,) = checkout.glob("target/profiles/*")
    written = profile.stat().st_mtime_ns
    (checkout / "src/lib.rs").write_text("pub fn new() {}")
    assert flags() == before
    assert f"-Cprofile-use={profile}" in before
    assert (profile.read_bytes(), profile.stat().st_mtime_ns) == (b"counts", written)
    guidance.store(host(), b"other counts")
    assert flags() != before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [
        ("1.0.0", "1.0.1", "the crate ztransport-py"),
        ("default = []", 'default = ["extra"]', "the crate ztransport-py"),
        ('"fat"', '"thin"', "release settings"),
    ],
)
def test_a_stale_profile_gives_a_plain_build_and_no_wheels(old, new, cause, checkout, capsys):
    edit(checkout / "Cargo.toml", old, new)
    lock(checkout)
    assert f"{cause} changed: record it again with `make pgo`" in reason(capsys)
    with pytest.raises(SystemExit, match="stale"):
        wheels.variables_for(host())


@pytest.mark.slow
@pytest.mark.usefixtures("checkout")
def test_a_release_setting_in_the_environment_gives_a_plain_build(monkeypatch, capsys):
    monkeypatch.setenv("CARGO_PROFILE_RELEASE_DEBUG", "true")
    assert "release settings" in reason(capsys)


@pytest.mark.slow
def test_another_compiler_or_processor_gives_a_plain_build(checkout, monkeypatch, capsys):
    description = checkout / f"rust/profile/{host()}.json"
    installed = guidance.compiler()[0]
    edit(description, installed, "rustc 1.0.0")
    assert f"is for rustc 1.0.0, not {installed}" in reason(capsys)
    assert "cross-compiled" in reason(capsys, "riscv64gc-unknown-linux-gnu")
    description.unlink()
    assert f"no profile for {host()}" in reason(capsys)
    monkeypatch.setenv("PATH", "")
    assert "`rustc` was missing" in reason(capsys)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["RUSTFLAGS", "CARGO_ENCODED_RUSTFLAGS", "CARGO_BUILD_RUSTFLAGS"])
@pytest.mark.usefixtures("checkout")
def test_the_flags_of_the_user_and_of_the_project_are_kept(name, monkeypatch):
    monkeypatch.setenv(name, "-Ctarget-cpu=native")
    assert {"-Ctarget-cpu=native", "pyo3_disable_reference_pool"} < set(flags())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "table"),
    [
        ("home/config.toml", "build"),
        ("home/config.toml", "target.{}"),
        ("home/config", "target.'cfg(unix)'"),
        ("../.cargo/config.toml", "build"),
    ],
)
def test_the_flags_in_the_users_configuration_are_kept(file, table, checkout, monkeypatch):
    (checkout / file).parent.mkdir()
    (checkout / file).write_text(f'[{table.format(host())}]\nrustflags = ["-g"]')
    monkeypatch.setenv("CARGO_HOME", str(checkout / "home"))
    found = flags()
    assert (found.count("-g"), found.count("pyo3_disable_reference_pool")) == (1, 1)
    assert any(flag.startswith("-Cprofile-use=") for flag in found)


@pytest.mark.slow
@pytest.mark.usefixtures("checkout")
def test_a_build_that_has_a_profile_gets_no_second(monkeypatch):
    for name, value in guidance.variables().items():
        monkeypatch.setenv(name, value)
    assert guidance.variables() == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("backend", "hook", "arguments", "is_guided"),
    [
        ("scripts", "build_wheel", "", True),
        ("scripts", "build_editable", "--locked --profile=release", True),
        ("bench/backend", "build_wheel", "", True),
        ("scripts", "build_wheel", "--profile dev", False),
        ("scripts", "build_wheel", "--target riscv64gc-unknown-linux-gnu", False),
    ],
)
def test_pip_guides_the_release_builds_of_both_packages(
    backend, hook, arguments, is_guided, checkout
):
    for name in ("scripts", "bench/backend"):
        shutil.copytree(tree.ROOT / name, checkout / name, symlinks=True)
    (checkout / backend / "maturin.py").write_text(MATURIN)
    call = f"print(build_backend.{hook}('dist', {{'maturin.build-args': {arguments!r}}}))"
    command = [sys.executable, "-c", f"import build_backend; {call}"]
    printed = subprocess.check_output(command, cwd=checkout / backend, text=True)
    assert ("-Cprofile-use=" in printed) == is_guided


def test_the_profile_is_for_the_pinned_compiler():
    pins = tomllib.loads(tree.text_of("requirements/rust.toml"))
    recorded = json.loads(tree.text_of(f"rust/profile/{X86}.json"))
    assert pins["rustc"].split()[1] == pins["version"]
    assert recorded["compiler"][0] == pins["rustc"], "run `make pgo`"


@pytest.mark.slow
def test_a_release_has_a_profile_of_its_own_crates():
    if versions.IS_UNRELEASED:
        pytest.skip("between releases, a stale profile only makes the build plain")
    recorded = json.loads(tree.text_of(f"rust/profile/{X86}.json"))
    assert recorded | {"compiler": guidance.compiler()} == guidance.describe(X86), "run `make pgo`"
