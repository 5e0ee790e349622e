"""What the benchmark creates under sudo belongs to the user who ran it."""

import os

import pytest

from tests.support.bench_runs import write_run
from ztransport_bench import cli
from ztransport_bench.host import sudo
from ztransport_bench.run import manifest

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")

USER = (12_345, 54_321)


@pytest.fixture(autouse=True)
def _under_sudo(monkeypatch):
    monkeypatch.setenv("SUDO_UID", str(USER[0]))
    monkeypatch.setenv("SUDO_GID", str(USER[1]))


def owner(path):
    return path.lstat().st_uid, path.lstat().st_gid


@pytest.mark.slow
def test_the_results_with_their_page_and_csv_file_belong_to_the_user(tmp_path):
    run = tmp_path / "results/run"
    with manifest.alone(run):
        write_run(run)
    assert cli.main(["report", str(run), "--csv", str(tmp_path / "run.csv")]) == 0
    owners = {path.name: owner(path) for path in tmp_path.rglob("*")}
    names = ["results", "run", "manifest.json", "windows.jsonl", "page.html", "run.csv"]
    assert owners == dict.fromkeys(names, USER)
    assert owner(tmp_path)[0] == 0


def test_a_file_that_existed_stays_roots_also_behind_a_new_link(tmp_path):
    file, link = tmp_path / "file", tmp_path / "link"
    file.touch()
    with sudo.created_for_user(file, link):
        file.write_text("changed")
        link.symlink_to(file)
    assert owner(file)[0] == 0
