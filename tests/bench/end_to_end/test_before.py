"""`--before` runs the earlier code and only that, on the same messages, or refuses."""

import json
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import venv
from importlib import metadata
from itertools import groupby
from pathlib import Path

import pytest

import ztransport
import ztransport_bench
from tests.support.bench_results import compared
from tests.support.repositories import commit, git, write
from tests.support.tree import ROOT
from ztransport_bench import BenchError, cli
from ztransport_bench.job import Job
from ztransport_bench.plan.config_file import read
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.record import RunDirectory, open_run
from ztransport_bench.testbed import earlier_code
from ztransport_bench.testbed.hosts import Hosts

SHORT = {"blocks": 1, "seconds": 0.1, "rate": 300, "in_flight": 2}
ORDERS = """
import os
from shop import VERSION

log = open(os.path.join(os.environ["LOGS"], os.environ.get("BENCH_VARIANT", "test")), "ab", 0)

def handle(message):
    log.write(b"%s %d %s\\n" % (VERSION, os.getpid(), message.payload.hex().encode()))
    return b""

def other(message):
    return handle(message)

def make(number):
    return b"%d" % number

def setup(node):
    node.handle("orders.place", handle)

def add(server):
    import grpc, types

    async def place(request, context):
        return handle(types.SimpleNamespace(payload=request))

    methods = {"Place": grpc.unary_unary_rpc_method_handler(place)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Orders", methods)])
"""


@pytest.fixture
def top(tmp_path, monkeypatch):
    """Two checkouts with a package in `src`. That of the current one, `new`, is on the path."""
    for name in ("old", "new"):
        write(tmp_path / name / "orders.py", ORDERS)
        write(tmp_path / name / "src/shop/__init__.py", f"VERSION = b'{name}'\n")
    (tmp_path / "logs").mkdir()
    monkeypatch.chdir(tmp_path / "new")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "new/src"))
    monkeypatch.setenv("PYTHONDONTWRITEBYTECODE", "1")
    monkeypatch.setenv("LOGS", str(tmp_path / "logs"))
    return tmp_path


def logged(top, name, column=0):
    return [line.split(" ")[column] for line in (top / "logs" / name).read_text().splitlines()]


def versions(top, name="tls"):
    return [*{*logged(top, f"{name}-before")}, *{*logged(top, name)}]


def trial(before="../old", handler="orders:handle"):
    with earlier_code.unpack_revision(
        profile_of(Settings(handler=handler, before=before))
    ) as profile:
        return Hosts.local().checked(profile)


def job(top, **settings):
    code = {} if "servicer" in settings else {"handler": "orders:handle"}
    own = {**SHORT, **code, "before": "../old", "directory": top / "r", **settings}
    return Job(Settings(**own), "test")


def measured(top, **settings):
    job(top, **settings).run(lambda _: None)
    return open_run(top / "r/before"), open_run(top / "r")


def answer(top):
    return " ".join(str(ztransport_bench.answer(ztransport_bench.load(top / "r"))).split())


def test_both_sides_get_the_same_messages_and_new_processes_in_each_block(top, capsys):
    old, new = measured(top, payload="orders:make", blocks=2)
    assert versions(top) == ["old", "new"]
    bodies = [logged(top, name, 2) for name in ("tls-before", "tls")]
    assert all(len(set(own)) == len(own) for own in bodies)
    at_rate = [[one["sent"] for one in run.windows if one["rate_asked"]] for run in (old, new)]
    assert at_rate[0] == at_rate[1]
    assert len({*bodies[0]} & {*bodies[1]}) >= sum(at_rate[0]) > 0
    assert [len({*logged(top, name, 1)}) for name in ("tls-before", "tls")] == [3, 3]
    assert (old.manifest["complete"], new.manifest["complete"]) == (True, True)
    assert not re.search("identical|different data", answer(top))
    assert cli.main(["compare", str(old.path), str(new.path), "--threshold", "100"]) in (0, 3)
    assert "took turns" in capsys.readouterr().out


def test_a_revision_is_unpacked_whole_and_the_repository_stays_as_it_was(top):
    def files():
        every = filter(Path.is_file, (top / "new").rglob("*"))
        return {one: (one.read_bytes(), one.stat().st_mtime_ns) for one in every}

    write(top / "new/.gitattributes", "orders.py export-ignore\n")
    commit(top / "new/src")  # a submodule
    commit(top / "new")
    write(top / "new/src/shop/__init__.py", "VERSION = b'edited'\n")
    write(top / "logs/tls", "edited 0 0\n" * 10_000)
    was = files()
    old, new = measured(top, before="HEAD")
    assert (versions(top), files()) == (["new", "edited"], was)
    assert [run.manifest["pair"]["commit_is_dirty"] for run in (old, new)] == [False, True]
    # Both files also have the calls that verified their side.
    assert re.search(r"different data, in files of [\d,]{1,5} and 11\d,\d{3} bytes", answer(top))
    assert f"Before: HEAD ({old.manifest['pair']['commit'][:7]})" in answer(top)


def test_identical_sides_are_named_although_a_file_that_neither_imports_differs(top):
    commit(top / "new")
    write(top / "new/test_orders.py", "")
    measured(top, before="HEAD")
    assert "Both sides imported identical code." in answer(top)


def test_two_functions_name_the_modules_that_they_share(top):
    old, _ = measured(top, before="orders:other")
    assert old.manifest["scenario"]["custom"]["handler"]["name"] == "orders:other"
    assert "Both sides import the same shop, so" in answer(top)


@pytest.mark.sample("grpc")
@pytest.mark.parametrize(
    "settings",
    [
        {"servicer": "orders:setup", "method": "orders.place", "pattern": "cluster", "p99": "1s"},
        {"servicer": "orders:add", "method": "shop.Orders/Place"},
        {"pattern": "publish", "rate": ()},
    ],
    ids=["cluster", "grpc", "publish"],
)
def test_each_kind_of_server_runs_its_own_version(top, settings):
    old, new = measured(top, **settings)
    assert versions(top) == ["old", "new"]
    sustained = [sum("unbroken" in one for one in run.windows) for run in (old, new)]
    assert sustained[0] == sustained[1] <= ("p99" in settings)
    assert "server CPU time at" in answer(top)


def test_a_checkouts_environment_needs_only_ztransport_and_is_recorded(top):
    venv.create(top / "old/.venv", symlinks=True)
    with pytest.raises(
        BenchError, match=r"its .venv cannot run ztransport \(.*No module.*: install"
    ):
        trial()
    packages = Path(sysconfig.get_path("purelib", vars={"base": str(top / "old/.venv")}))
    (packages / "ztransport").symlink_to(Path(ztransport.__file__).parent)
    for name in ("trio", "attr", "attrs", "idna", "outcome", "sniffio", "sortedcontainers"):
        (packages / name).symlink_to(Path(__import__(name).__file__).parent)
    write(packages / "trio-0.1.dist-info/METADATA", "Name: trio\nVersion: 0.1\n")
    found = [run.manifest["environment"]["packages"]["trio"] for run in measured(top)]
    assert found == ["0.1", metadata.version("trio")]
    assert versions(top) == ["old", "new"]
    assert "Before: ../old, with" in answer(top)


@pytest.mark.parametrize(
    ("old", "new", "directory", "before"),
    [
        ("new/main", "new", "", "main"),
        ("old", "old/feature", "", ".."),
        ("old", "new", "", "../old/orders.py:other"),
        ("old", "new", "service", "../../old"),
        ("old", "new", "service", "../../old/service"),
    ],
)
def test_checkouts_may_be_nested_and_the_run_in_a_subfolder(
    top, monkeypatch, old, new, directory, before
):
    for name, place in (("old", old), ("new", new)):
        (top / name).rename(top / place)
        os.renames(top / place / "orders.py", top / place / directory / "orders.py")
        (top / place / "orders.py").touch()  # an unrelated file of the same name, or the handler's
    monkeypatch.chdir(top / new / directory)
    monkeypatch.setenv("PYTHONPATH", str(top / new / "src"))
    trial(before)
    assert versions(top, "check") == ["old", "new"]


@pytest.mark.parametrize(
    "line",
    [
        "import sys; sys.path.insert(0, {src!r})",
        "try:\n    import speedups\nexcept BaseException:\n    pass",
    ],
)
def test_an_import_of_the_new_code_is_refused(top, line):
    write(top / "new/src/speedups.py", "")
    write(top / "old/orders.py", line.format(src=str(top / "new/src")) + ORDERS)
    with pytest.raises(BenchError, match=r"--before ../old.* import the new code in .*new/src"):
        trial()


def test_a_late_import_of_the_new_code_ends_the_run(top):
    write(top / "new/rare.py", "")
    late = "    if 'tls' in log.name:\n        import rare\n    log.write"
    write(top / "old/orders.py", ORDERS.replace("    log.write", late))
    with pytest.raises(BenchError, match=r"import the new code in .*rare.py"):
        measured(top)
    write(top / "old/rare.py", "")
    assert measured(top)[0].manifest["complete"]


@pytest.mark.parametrize("source", ["src", "lib"])
def test_an_installed_copy_of_the_new_code_is_refused(top, monkeypatch, source):
    shutil.copytree(top / "new/src", packages := top / "site-packages")
    if source == "lib":
        (top / "old/src").rename(top / "old/lib")
        origin = {"url": (top / "new").as_uri(), "dir_info": {}}
        write(packages / "shop-1.dist-info/direct_url.json", json.dumps(origin))
        write(packages / "shop-1.dist-info/RECORD", "shop/__init__.py,,\n")
    monkeypatch.setenv("PYTHONPATH", str(packages))
    monkeypatch.syspath_prepend(packages)
    with pytest.raises(BenchError, match=r"import the new code in .*site-packages/shop"):
        trial()


def test_an_editable_installs_import_hook_does_not_give_the_earlier_side_new_code(top, monkeypatch):
    hook = f"""
import sys
from importlib.machinery import PathFinder

class Finder:
    def find_spec(name, path, target=None):
        return PathFinder.find_spec(name, [{str(top / "new/src")!r}])

sys.meta_path.append(Finder)
"""
    write((packages := top / "site-packages") / "sitecustomize.py", hook)
    origin = {"url": (top / "new").as_uri(), "dir_info": {"editable": True}}
    write(packages / "shop-1.dist-info/direct_url.json", json.dumps(origin))
    write(packages / "shop-1.dist-info/RECORD", "sitecustomize.py,,\n")
    monkeypatch.setenv("PYTHONPATH", str(packages))
    monkeypatch.syspath_prepend(packages)
    trial()
    assert versions(top, "check") == ["old", "new"]


def test_a_revision_that_lacks_an_untracked_file_gets_the_remedy(top):
    write(top / "new/orders.py", f"open('model.bin').close(){ORDERS}")
    commit(top / "new")
    write(top / "new/model.bin", "")
    with pytest.raises(BenchError, match=r"(?s)--before HEAD.*model.bin.*files that Git tracks"):
        trial("HEAD")


def test_a_new_side_that_imports_the_earlier_code_is_refused(top, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(top / "old/src"))
    with pytest.raises(BenchError, match="the new side imports the earlier code"):
        trial()


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"handler": None}, "give --handler or --servicer"),
        ({"rate": "auto"}, "not auto"),
        ({"hosts": "a,b"}, "leave out --hosts"),
        ({"handler": None, "target": "a=zt://127.0.0.1:1?cluster=c"}, "not with --target"),
        ({"handler": lambda _: b""}, "MODULE:FUNCTION"),
        ({"before": "../missing"}, "is no folder, MODULE:FUNCTION or Git revision"),
        ({"before": ""}, "'' is no folder"),
        ({"before": "--help"}, "is no folder"),
    ],
)
def test_what_cannot_work_is_refused_before_a_process_starts(top, settings, reason):
    commit(top / "new")
    with pytest.raises(BenchError, match=reason):
        job(top, **settings)


@pytest.mark.parametrize(
    ("given", "name"), [("../old", "new/../old"), ("HEAD", "HEAD ("), ("orders:other", "orders:")]
)
def test_a_toml_file_names_the_earlier_code_from_its_own_folder(top, monkeypatch, given, name):
    write(top / "new/run.toml", f'handler = "orders:handle"\nbefore = "{given}"\n')
    commit(top / "new")
    monkeypatch.chdir(top)
    before = profile_of(read(Path("new/run.toml"))).before
    assert before.name.startswith(name)
    assert before.handler.paths == (str(top / "new"),)


def test_a_branch_wins_over_a_package_of_its_name(top):
    commit(top / "new")
    git("branch", "src")
    assert job(top, before="src").profile.before.commit
    assert job(top, before="./src").profile.before.folder == top / "new/src"


def test_an_interrupted_run_fails_the_gate_and_resumes_only_with_the_same_earlier_code(top):
    def interrupt(line):
        if line.startswith("block 2/"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        job(top, blocks=2).run(interrupt)
    assert cli.main(["compare", str(top / "r/before"), str(top / "r")]) == 3
    write(top / "old/orders.py", f"{ORDERS}\n")
    with pytest.raises(BenchError, match="other code"):
        measured(top, blocks=2)
    write(top / "old/orders.py", ORDERS)
    old, new = (
        [(one["block"], one["order"]) for one in run.windows] for run in measured(top, blocks=2)
    )
    assert old == new == sorted(set(new))
    assert new[-1][0] == 1


def test_a_run_that_resumes_after_its_last_block_still_watches_for_background_work(top):
    def interrupt(line):
        if line.startswith("watching for background work"):
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        job(top, blocks=2).run(interrupt)
    for run in measured(top, blocks=2):
        assert run.manifest["pair"]["idle"]["tls"]["seconds"] > 0
        first, repeated, again = (
            [one["order"] for one in own]
            for _, own in groupby(run.windows, lambda one: one["generation"])
        )
        assert first == repeated == again
    assert cli.main(["compare", str(top / "r/before"), str(top / "r"), "--threshold", "900"]) in (
        0,
        3,
    )
    assert compared(*map(open_run, (top / "r/before", top / "r"))).faults == []


def test_a_run_that_is_interrupted_between_finishing_its_records_can_resume(top, monkeypatch):
    def finish_once(record, **facts):
        monkeypatch.setattr(RunDirectory, "finish", finish)
        finish(record, **facts)
        raise KeyboardInterrupt

    finish = RunDirectory.finish
    monkeypatch.setattr(RunDirectory, "finish", finish_once)
    with pytest.raises(KeyboardInterrupt):
        measured(top)
    assert [run.manifest["complete"] for run in measured(top)] == [True, True]


def test_a_marked_test_gets_the_change_of_its_imported_handler(top):
    test = f"""
import pytest
from orders import handle

@pytest.mark.ztransport_benchmark(handler=handle, before="../old", **{SHORT | {"blocks": 2}})
def test_change(ztransport_cost):
    low, high = ztransport_cost.figures["change_cpu_percent_interval"]
    assert low <= ztransport_cost.figures["change_cpu_percent"] <= high
    assert ztransport_cost.figures["change_verdict"] == "inconclusive"
"""
    write(top / "new/test_orders.py", test)
    command = [sys.executable, "-m", "pytest", "--benchmark"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "1 passed" in done.stdout, done.stdout
    assert "Inconclusive: server CPU time at 300/s" in done.stdout
    assert versions(top) == ["old", "new"]


def test_the_guides_workflow_fails_for_a_dearer_handler(tmp_path, monkeypatch):
    page = (ROOT / "docs/guide/benchmark-changes.md").read_text(encoding="utf-8")
    first, run, gate = map(str.split, re.findall(r"ztransport bench (.*)", page))
    monkeypatch.chdir(shutil.copytree(ROOT / "examples/benchmark", tmp_path / "project"))
    commit(".")
    slower = "    sum(range(100_000))\n    return"
    write(Path("my_module.py"), Path("my_module.py").read_text().replace("    return", slower))
    short = ["--seconds=0.1", "--in-flight=2"]
    command = [sys.executable, "-m", "ztransport", "bench"]
    subprocess.run([*command, *first, *short, "--blocks=1"], check=True)
    git("commit", "-am", "second")
    git(*re.search("run: git (.*)", page)[1].split())
    subprocess.run([*command, *run, *short, "--blocks=4"], check=True)
    assert cli.main(gate) == 1
