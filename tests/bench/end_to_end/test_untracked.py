"""Both sides of `--before` get the same untracked files and libraries, or the user is told."""

import shutil
import sqlite3
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.repositories import commit, git, write
from ztransport_bench import BenchError
from ztransport_bench.host import dependencies
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.testbed import earlier_code
from ztransport_bench.testbed.hosts import Hosts

API = """
from pathlib import Path

def read(name):
    return Path(name).exists() and Path(name).read_bytes()

def handle(message):
    return b""
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    write(tmp_path / "new/shop/__init__.py", "")
    monkeypatch.chdir(tmp_path / "new")
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)


def committed(code, ignored, files=()):
    write(Path("shop/api.py"), API + code)
    write(Path(".gitignore"), "\n".join(["__pycache__", *ignored.split()]))
    for name in files:
        write(Path(name), "secret = 1")
    commit(".")


@contextmanager
def tried(before="HEAD"):
    with earlier_code.unpack_revision(
        profile_of(Settings(handler="shop.api:handle", before=before))
    ) as one:
        yield Hosts.local().checked(one).before


def doubts(before="HEAD"):
    with tried(before) as found:
        return {key: names for key, names in found.files.items() if names}


def test_a_revision_gets_private_copies_of_the_ignored_inputs_until_the_run_ends(tmp_path):
    lent = [".env", "data/[a] é.csv", "linked/key", "prices.db", "shop/_version.py"]
    write(tmp_path / "elsewhere/key", "")
    Path("linked").symlink_to(tmp_path / "elsewhere")
    with closing(sqlite3.connect("prices.db")) as database:
        database.execute("create table prices (cents)")
    code = f"""
import sqlite3
from . import _version
sqlite3.connect("file:prices.db?mode=ro", uri=True).execute("select * from prices")
assert all(map(read, {lent[:3]}))
read("journal")
Path("journal").write_text("the trial's")
"""
    ignored = ".env data/ linked *.db _version.py journal"
    committed(code, ignored, [*lent[:3], lent[4], "journal", "data/unused"])
    with tried() as before:
        assert before.files == {"lent_files": lent, "unequal_files": [], "changed_dependencies": []}
        assert {(before.folder / name).stat().st_mode & 0o777 for name in lent} == {0o600}
        assert not (before.folder / "data/unused").exists()
    assert not before.folder.exists()


def test_no_copy_goes_where_the_revision_has_a_file_or_a_link_to_the_outside(tmp_path):
    (outside := tmp_path / "outside").mkdir()
    Path("config").symlink_to(outside)
    committed("read('config/key'), read('keys/key')", "key", ["keys"])
    git("rm", "config", "keys")
    write(Path("keys/key"), "secret")
    write(Path("config/key"), "secret")
    assert doubts() == {"unequal_files": ["config/key", "keys/key"]}
    assert not list(outside.iterdir())


def test_a_users_checkout_gets_no_file_and_each_difference_is_named():
    names = ["different.ini", "only_new.ini", "only_old.ini"]
    committed(f"list(map(read, {[*names, 'same.ini']}))", "*.ini", [*names[:2], "same.ini"])
    git("worktree", "add", "../old", "HEAD")
    shutil.copy("same.ini", "../old")
    for name in names[::2]:
        write(Path("../old", name), "other")
    assert doubts("../old") == {"unequal_files": names}
    assert not Path("../old/only_new.ini").exists()


def test_inputs_that_cannot_be_lent_are_named_and_so_is_an_upgrade():
    committed("read('../.env'), read('not_added.ini')", "", ["../.env", "requirements.txt"])
    write(Path("not_added.ini"), "")
    write(Path("requirements.txt"), "orjson")
    assert doubts() == {
        "unequal_files": ["../.env", "not_added.ini"],
        "changed_dependencies": ["requirements.txt"],
    }


def test_an_ordinary_change_raises_no_doubt():
    code = "read('prices.csv'), read('shop.egg-info/PKG-INFO'), open('shop.log', 'a').close()\n"
    files = ["prices.csv", "shop.log", "shop.egg-info/PKG-INFO", ".env", "poetry.lock"]
    committed(code, "*.log *.egg-info .env *.lock", files)
    write(Path("prices.csv"), "changed")
    write(Path("shop/taxes.py"), "")
    write(Path("shop/api.py"), f"from . import taxes{API}{code}")
    assert doubts() == {}


@pytest.mark.parametrize("source", [[], ["shop/_speedups.py"]], ids=["optional", "compiled"])
def test_a_revision_without_the_built_extension_is_refused(source):
    extension = pytest.importorskip("markupsafe._speedups").__file__
    shutil.copy(extension, "shop")
    committed("try:\n    from . import _speedups\nexcept ImportError:\n    pass", "*.so", source)
    with pytest.raises(BenchError, match=r"lacks the built extension .*_speedups.*checkout"):
        doubts()


def test_a_checkout_without_a_generated_module_is_told_to_generate_it():
    committed("import shop.orders_pb2", "*_pb2.py", ["shop/orders_pb2.py"])
    git("worktree", "add", "../old", "HEAD")
    with pytest.raises(BenchError, match="no module shop.orders_pb2: .* generated"):
        doubts("../old")


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("pyproject.toml", '[project]\nversion = "{own}"\ndependencies = ["trio=={pin}"]'),
        ("pyproject.toml", '[tool.poetry]\nversion = "{own}"\ndependencies.trio = "{pin}"'),
        ("pyproject.toml", "no TOML {pin}  # {own}"),
        ("requirements/base.txt", "# for shop {own}\ntrio=={pin}  # {own}"),
        ("setup.py", "setup(version='{own}', install_requires=['a[b]', 'trio>={pin}'])"),
        ("setup.cfg", "[options]\ninstall_requires =\n  trio=={pin}\nversion = {own}"),
        (
            "uv.lock",
            'package = [{{version = "{own}", source.editable = "."}}, {{version = "{pin}"}}]',
        ),
    ],
)
def test_only_the_dependencies_of_a_project_file_are_compared(name, text):
    write(Path("a", name), text.format(own=1, pin=1))
    write(Path("b", name), "\ufeff" + text.format(own=2, pin=1).replace("\n", "\r\n"))
    write(Path("c", name), text.format(own=1, pin=2))
    assert not list(dependencies.changed(Path("a"), Path("b")))
    assert list(dependencies.changed(Path("a"), Path("c"))) == [Path("c", name)]
