"""`make` unpacks a pinned Rust where it can, and otherwise says how to go on."""

import functools
import hashlib
import http.server
import io
import os
import platform
import shutil
import subprocess
import sys
import tarfile
import threading
import tomllib

import pytest

from scripts import build_backend, rust
from tests.support import tree
from tests.support.threads import IS_FREE_THREADED

pytestmark = pytest.mark.slow

OLDEST = {"cargo": "cargo 1.88.0", "rustc": "rustc 1.88.0"}


@pytest.fixture
def channel(tmp_path, monkeypatch):
    """Serve `tmp_path` as a conda channel. The tests' environment already has the client."""
    if IS_FREE_THREADED:
        pytest.skip("py-rattler has no wheel for a free-threaded Python")
    monkeypatch.setattr(rust, "install_client", lambda venv: venv.mkdir(parents=True))
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def package(folder, program, status=0):
    path, text = folder / f"{program}-1-0.tar.bz2", b"#!/bin/sh\nexit %d\n" % status
    member = tarfile.TarInfo(f"bin/{program}")
    member.size, member.mode = len(text), 0o755
    with tarfile.open(path, "w:bz2") as archive:
        archive.addfile(member, io.BytesIO(text))
    return rust.Package(path.name, hashlib.sha256(path.read_bytes()).hexdigest(), 1)


def test_a_toolchain_replaces_what_earlier_attempts_have_left(channel, tmp_path):
    venv = tmp_path / "venv"
    for left in ("rust.partial/rust/bin/half", "rust/bin/old"):
        (venv / left).mkdir(parents=True)
    rust.install(channel, [package(tmp_path, "rustc"), package(tmp_path, "cargo")], venv / "rust")
    assert {path.name for path in venv.rglob("*")} == {"rust", "bin", "cargo", "rustc"}


@pytest.mark.parametrize(
    ("change", "cause"), [({"sha256": "0" * 64}, "SHA-256"), ({"path": "gone.tar.bz2"}, "404")]
)
def test_nothing_is_installed_if_one_package_is_wrong(change, cause, channel, tmp_path):
    packages = [package(tmp_path, "rustc"), package(tmp_path, "cargo")._replace(**change)]
    with pytest.raises((OSError, RuntimeError), match=cause):
        rust.install(channel, packages, tmp_path / "venv/rust")
    assert not list(tmp_path.glob("venv/*"))


def test_a_compiler_that_does_not_start_is_not_installed(channel, tmp_path):
    with pytest.raises(subprocess.CalledProcessError):
        rust.install(channel, [package(tmp_path, "rustc", status=127)], tmp_path / "venv/rust")
    assert not list(tmp_path.glob("venv/*"))


def test_a_processor_without_a_pin_is_named(tmp_path, monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "riscv64")
    with pytest.raises(SystemExit, match="pinned for riscv64"):
        rust.main(tmp_path / "rust")


def test_a_free_threaded_python_does_not_try_to_compile_the_client(tmp_path, monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "x86_64")
    monkeypatch.setattr(platform, "libc_ver", lambda: ("glibc", "2.36"))
    monkeypatch.setattr(sys, "abiflags", "t")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    with pytest.raises(SystemExit, match="free-threaded"):
        rust.main(tmp_path / "rust")
    assert not list(tmp_path.iterdir())


def test_the_pinned_rust_is_the_one_of_ci_and_the_container():
    pins = tomllib.loads(tree.text_of("requirements/rust.toml"))
    assert all(f"-{pins['version']}-" in entry["path"] for entry in pins["x86_64-glibc"])
    for workflow in ("ci", "release"):
        text = tree.text_of(f".github/workflows/{workflow}.yml")
        assert f'TOOLCHAIN: "{pins["version"]}"' in text
    assert f"rust:{pins['version']}-" in tree.text_of("Containerfile")


def check_offline(folder, *arguments, **programs):
    """Run `make prerequisites` in a checkout, where each of `programs` only prints its text."""
    for name in ("scripts", "requirements"):
        shutil.copytree(tree.ROOT / name, folder / name, dirs_exist_ok=True)
    shutil.copy(tree.ROOT / "Makefile", folder)
    for program, output in programs.items():
        (folder / program).write_text(f"#!/bin/sh\necho '{output}'\n")
        (folder / program).chmod(0o755)
    variables = {"PATH": f"{folder}:{os.environ['PATH']}", "PIP_NO_INDEX": "1"}
    command = ["make", "prerequisites", f"PYTHON={sys.executable.replace('$', '$$')}", *arguments]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


def test_the_pinned_rust_is_kept(tmp_path):
    pins = tomllib.loads(tree.text_of("requirements/rust.toml"))
    done = check_offline(tmp_path, cargo=f"cargo {pins['version']}", rustc=pins["rustc"])
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
    assert not (tmp_path / ".venv").exists()


def test_a_toolchain_that_the_user_names_is_kept(tmp_path):
    done = check_offline(tmp_path, "RUSTUP_TOOLCHAIN=1.88", **OLDEST)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.skipif(platform.machine() != "x86_64", reason="no Rust is pinned for this processor")
def test_another_rust_is_used_after_one_attempt_to_download_the_pinned(tmp_path):
    first, second = (check_offline(tmp_path, **OLDEST) for _ in range(2))
    assert first.returncode == 0
    assert "Going on with the installed cargo 1.88.0" in first.stderr
    assert (second.returncode, second.stdout, second.stderr) == (0, "", "")


def test_a_failed_download_was_announced_and_ends_with_the_advice_on_rustup(tmp_path):
    done = check_offline(tmp_path, cargo="cargo 1.87.0")
    assert done.returncode == 2
    cause = "free-threaded" if IS_FREE_THREADED else "MB from conda-forge"
    assert cause in done.stdout + done.stderr or "No Rust toolchain is pinned" in done.stderr
    assert "rustup" in done.stderr.splitlines()[-2]
    assert not list(tmp_path.glob(".venv/*"))


def test_make_refuses_macos_with_the_manuals_container_commands(tmp_path):
    assert build_backend.REFUSAL in check_offline(tmp_path, uname="Darwin").stderr
    for command in build_backend.REFUSAL.splitlines()[1:]:
        assert command.strip() in tree.text_of("docs/install.md")


@pytest.mark.parametrize("system", ["darwin", "win32"])
def test_pips_first_hook_refuses_other_systems(system, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", system)
        with pytest.raises(SystemExit, match="Containerfile"):
            build_backend.get_requires_for_build_wheel()
