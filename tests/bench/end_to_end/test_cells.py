"""`measure` takes what an ordinary cell of a notebook gives it, and tells its runs apart."""

import functools
import importlib
import pickle
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.support.repositories import commit, git, write
from tests.support.tree import ROOT
from ztransport_bench import compare, load, measure, results
from ztransport_bench.job import Job
from ztransport_bench.plan import handler as handlers
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import manifest, runner
from ztransport_bench.testbed import unseen_state

SHORT = {"variant": "tls", "rate": [200, 300], "in_flight": 2, "blocks": 1, "seconds": 0.2}
SHOP = """
import dataclasses, os, random, time
import shop_rules

@dataclasses.dataclass
class Options:
    depth: int = 1

VALIDATE, UNTOUCHED, TOKEN = False, 3, "first secret"
OPTIONS, PRICES, KINDS = Options(), {"tea": 1}, {"a", "b", "c", "d"}
START, PROCESS, SAMPLE = time.time(), os.getpid(), [random.random()]
FILE = f"orders-{os.environ.get('BENCH_VARIANT', 'own')}.db"

def check(payload):
    return payload

def handle(message):
    return check(message.payload)
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in ("shop", "shop_rules", "broker", "my_module", "traffic"):
        sys.modules.pop(name, None)


@pytest.fixture
def shop():
    write(Path("shop.py"), SHOP)
    write(Path("shop_rules.py"), "LIMIT = 5")
    return importlib.import_module("shop")


def test_every_changed_setting_is_named_but_no_value_and_nothing_that_always_differs(shop):
    shop.VALIDATE, shop.TOKEN, shop.check = True, "second secret", lambda _: b""
    shop.OPTIONS.depth = shop.PRICES["tea"] = shop.shop_rules.LIMIT = 2
    names = "shop.OPTIONS, shop.PRICES, shop.TOKEN, shop.VALIDATE, shop.check, shop_rules.LIMIT"
    for given in (shop.handle, "shop:handle", lambda message: shop.handle(message)):
        text = unseen_state.warning(profile_of(Settings(handler=given)).handlers)
        assert f" in {names}: " in text
        assert "secret" not in text


def test_untouched_modules_and_the_guides_examples_cause_no_warning(shop, monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "examples/benchmark")
    examples = {"broker": "setup", "my_module": "handle", "traffic": "make"}
    functions = [getattr(importlib.import_module(name), own) for name, own in examples.items()]
    together = handlers.of_function(functools.partial(shop.check, functions), None)
    assert len(unseen_state._imported(together)) >= 5
    assert unseen_state.warning([together]) is None


def test_a_cells_cached_helpers_reach_a_server():
    cell = """
        import functools, sys
        from ztransport_bench.plan.handler import of_function

        @functools.lru_cache(maxsize=7)
        def fib(n):
            return n if n < 2 else fib(n - 1) + fib(n - 2)

        class Shop:
            @functools.cached_property
            def price(self):
                return fib(80), fib.cache_info().maxsize

        sys.stdout.buffer.write(of_function(lambda: Shop().price, None).pickled)
    """
    pickled = subprocess.check_output([sys.executable, "-c", textwrap.dedent(cell)])
    assert pickle.loads(pickled)() == (23_416_728_348_467_685, 7)


def test_the_profiler_charges_a_cells_function_to_the_user():
    cell = """
        import pickle, sys
        from ztransport_bench.host.profiler import Profiler
        from ztransport_bench.plan.handler import of_function

        def checksum():
            return sys._getframe()

        frame = pickle.loads(of_function(checksum, None).pickled)()
        print(Profiler(lambda *_: True).identify(frame)[1].function)
    """
    write(Path("cell.py"), textwrap.dedent(cell))
    assert subprocess.check_output([sys.executable, "cell.py"]) == b"__main__:checksum\n"


def test_an_interrupt_says_what_it_kept_without_the_runs_frames(monkeypatch):
    usual = runner._Run._measure_place

    def interrupted(run, place):
        usual(run, place)
        raise KeyboardInterrupt

    monkeypatch.setattr(runner._Run, "_measure_place", interrupted)
    with pytest.raises(KeyboardInterrupt, match=r"1 windows are kept; .* to resume") as caught:
        measure(**SHORT)
    assert len(caught.traceback) == 2


def head():
    return subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()


def test_rows_and_compare_name_the_users_commits(shop):
    commit(Path())
    commits, runs = [head()], [measure(handler="shop:handle", size=300, **SHORT)]
    git("commit", "--allow-empty", "-m", "second")
    commits.append(head())
    runs.append(measure(handler=shop.handle, size=300, **SHORT))
    text = " ".join(compare(*runs).split())
    for name, own in zip(commits, runs, strict=True):
        row = results(own)[0]
        assert (row["commit"], row["side"], row["payload_bytes"]) == (name, None, 300)
        assert row["begun_at"] == own.run.manifest["begun_at"]
        assert f"{own.run.path}, {name[:7]} " in text
    assert "same record" not in text


def test_the_commit_is_that_of_the_handlers_repository_and_says_if_the_code_differs(
    shop, tmp_path_factory, monkeypatch
):
    handler = handlers.of_function(shop.handle, None)
    assert manifest.commit_of(handler)["commit"] is None
    git("init")
    git("commit", "--allow-empty", "-m", "without the handler")
    assert manifest.commit_of(handler) == {"commit": head(), "commit_is_dirty": True}
    commit(Path())
    expected = {"commit": head(), "commit_is_dirty": False}
    monkeypatch.chdir(tmp_path_factory.mktemp("elsewhere"))
    assert manifest.commit_of(handler) == expected


def test_an_old_record_has_empty_cells_for_what_it_lacks():
    runs = load(ROOT / "tests/compat/record-0.1.0.dev0")
    runs.run.manifest["environment"]["cpu_model"] = None
    row = results(runs)[0]
    assert [row[name] for name in ("processor", "commit", "side")] == [None] * 3
    assert row["begun_at"] == runs.run.manifest["begun_at"]


def test_a_lost_setting_is_named_before_anything_is_measured(shop):
    shop.VALIDATE = True

    def stop(line):
        raise InterruptedError(line)

    with pytest.raises(InterruptedError, match=r"^warning: .* shop\.VALIDATE: "):
        Job(Settings(handler=shop.handle, **SHORT), "").run(stop)
