"""The pip commands in docs/install.md never look up our own packages in a package index.

Our package names are not registered there.
"""

import http.server
import os
import re
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.support.tree import ROOT, tracked

PAGE = (ROOT / "docs/install.md").read_text()
COMMANDS = re.findall(r"^pip install .*", PAGE, re.MULTILINE)
# Eager upgrades make pip look up every named requirement, even an installed one.
RESOLVE_ONLY = " --dry-run --no-build-isolation --upgrade --upgrade-strategy eager"
PATH = f"{Path(sys.executable).parent}:{os.environ['PATH']}"

pytestmark = pytest.mark.slow


def lookups(command, folder):
    """Run pip against an empty index, and return the names that it looked up."""
    names = set()

    class Index(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            names.add(self.path.strip("/"))
            self.send_error(404)

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Index) as index:
        threading.Thread(target=index.serve_forever, daemon=True).start()
        environment = {k: v for k, v in os.environ.items() if not k.startswith("PIP_")} | {
            "PATH": PATH,
            "REPO": f"file://localhost{folder}",
            "PIP_CONFIG_FILE": os.devnull,
            "PIP_INDEX_URL": f"http://127.0.0.1:{index.server_port}",
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
            "no_proxy": "127.0.0.1",
        }
        shell = ["sh", "-c", f"python -m {command}{RESOLVE_ONLY}"]
        done = subprocess.run(shell, cwd=folder, env=environment, capture_output=True, text=True)
        index.shutdown()
    assert done.returncode == 0, done.stderr
    return names


def write_wheels(dist):
    """Write wheels with the real metadata and no code: pip resolves by metadata alone."""
    dist.mkdir()
    for number, project in enumerate((ROOT, ROOT / "bench")):
        folder = dist.parent / f"metadata-{number}"
        folder.mkdir()
        command = ["maturin", "pep517", "write-dist-info", "--metadata-directory", folder]
        subprocess.run(command, cwd=project, env=os.environ | {"PATH": PATH}, check=True)
        (info,) = folder.iterdir()
        archive = shutil.make_archive(folder, "zip", folder)
        Path(archive).rename(dist / f"{info.stem}-py3-none-any.whl")


def write_repository(folder):
    """Commit the project to a new repository.

    The checkout may have none. And if it is shallow, pip's partial clone of it starts one
    `git fetch` from another without end.
    """
    if not shutil.which("git"):
        pytest.skip("needs git")
    for name in tracked():
        if not name.startswith(("bench/records/", "docs/", "rust/fuzz/", "tests/")):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)
    settings = ["user.name=test", "user.email=test@example.org", "commit.gpgsign=false"]
    git = ["git", *(word for setting in settings for word in ("-c", setting))]
    for words in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message=all"]):
        subprocess.run([*git, *words], cwd=folder, check=True)


@pytest.mark.sample("dist/")
@pytest.mark.parametrize("source", ["git+", "./bench", "dist/"])
def test_documented_pip_commands_ask_the_index_for_dependencies_but_never_for_ztransport(
    source, tmp_path
):
    (command,) = (one for one in COMMANDS if source in one)
    if source == "git+":
        write_repository(tmp_path)
    if source == "dist/":
        write_wheels(tmp_path / "dist")
    names = lookups(command, ROOT if source == "./bench" else tmp_path)
    assert {"trio", "numpy"} <= names
    assert not [name for name in names if name.startswith("ztransport")]


def test_installing_only_the_benchmark_makes_pip_look_up_ztransport_by_name(tmp_path):
    write_wheels(tmp_path / "dist")
    assert "ztransport" in lookups("pip install dist/ztransport_bench-*.whl", tmp_path)
