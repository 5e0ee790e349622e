"""A run of an installed package recorded the commit of the repository around its environment."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from ztransport_bench.host import environment

GIT = ("git", "-c", "user.name=a", "-c", "user.email=a@example.org", "-c", "commit.gpgsign=false")


def repository(folder: Path) -> str:
    for arguments in (("init",), ("commit", "--allow-empty", "--message=one")):
        subprocess.run([*GIT, *arguments], cwd=folder, check=True, capture_output=True)
    done = subprocess.run(
        [*GIT, "rev-parse", "HEAD"], cwd=folder, check=True, capture_output=True, text=True
    )
    return done.stdout.strip()


def test_only_the_repository_of_the_source_has_the_commit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = repository(tmp_path)
    for checkout in (tmp_path, tmp_path / ".venv/lib"):
        monkeypatch.setattr(environment, "CHECKOUT", checkout)
        found = environment.collect()
        assert (found["commit"], found["commit_is_dirty"]) == (None, False)
    (tmp_path / "rust/py").mkdir(parents=True)
    (tmp_path / "rust/py/Cargo.toml").touch()
    monkeypatch.setattr(environment, "CHECKOUT", tmp_path)
    assert environment.collect()["commit"] == commit
