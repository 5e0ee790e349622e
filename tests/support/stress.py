"""The pytest plugin that gives tests their scale, and that records the long ones of tests/stress.

With `--full-scale`, the fixture `scale` chooses a test's full sizes, all bounds of `checks` hold,
and the cases with the marker `stress` run too. The marker `sample` gives that marker to all cases
of a function but those that it names. The marker `part` gives a test a short name, by which
`--only` and ``python -m tests.stress NAME PART`` select it.
"""

from __future__ import annotations

import gc
import logging
import resource
import sys
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import pytest

from tests.support.checks import Checks
from tests.support.tiers import Scale
from tests.support.tree import ROOT

OPTIONS: dict[str, dict[str, Any]] = {
    "only": {"metavar": "NAME,...", "help": "run only the tests with these short names"},
    "record": {"type": Path, "help": "write the outcomes and measurements to this JSON file"},
    "seed": {"type": int, "default": 0, "help": "the seed of the tests' random choices"},
}
FOLDER = ROOT / "tests/stress"

_RESULTS = pytest.StashKey[list[dict[str, object]]]()
_STEAL = pytest.StashKey[Any]()


def add_options(parser: pytest.Parser) -> None:
    group = parser.getgroup("stress", "long tests")
    group.addoption("--full-scale", action="store_true", help="run tests as `make stress` does")
    for name, settings in OPTIONS.items():
        group.addoption(f"--{name}", **settings)


def is_long(item: pytest.Item) -> bool:
    return item.path.is_relative_to(FOLDER)


def needs_idle_machine(item: pytest.Item) -> bool:
    """Whether a test runs without the allowances for a busy machine."""
    return is_long(item) and item.config.getoption("full_scale")


def pytest_itemcollected(item: pytest.Function) -> None:
    sample = item.get_closest_marker("sample")
    if sample and item.callspec.id not in sample.args:
        item.add_marker(pytest.mark.stress)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not config.getoption("full_scale"):
        _deselect(config, items, {item for item in items if item.get_closest_marker("stress")})
    if only := config.getoption("only"):
        wanted, known = only.split(","), dict.fromkeys(filter(None, map(_part, items)))
        if unknown := [name for name in wanted if name not in known]:
            choices = f"choose from {', '.join(known)}" if known else "these tests have none"
            raise pytest.UsageError(f"no test has the short name {unknown[0]}: {choices}")
        _deselect(config, items, {item for item in items if _part(item) not in wanted})
    for item in filter(is_long, items):
        # Tests that attack or kill processes leave sockets and pipes unclosed.
        item.add_marker(pytest.mark.filterwarnings("ignore::ResourceWarning"))


def _part(item: pytest.Item) -> str | None:
    marker = item.get_closest_marker("part")
    return marker.args[0] if marker else None


def _deselect(config: pytest.Config, items: list[pytest.Item], unwanted: set[pytest.Item]) -> None:
    if unwanted:
        config.hook.pytest_deselected(items=list(unwanted))
        items[:] = [item for item in items if item not in unwanted]


def _findings(item: pytest.Item) -> list[Any]:
    found = getattr(item, "funcargs", {}).get("checks")
    return found.findings if isinstance(found, Checks) else []


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Iterator[None]:
    """Fail a stress test that has run to its end, if one of its `checks` was not met."""
    if not (is_long(item) or "checks" in item.fixturenames):
        return (yield)
    from ztransport_bench.record.file import StealMeter

    item.config.stash.setdefault(_STEAL, StealMeter())
    print()  # end pytest's line with the test's name, before the test prints
    result = yield
    gc.collect()  # free unclosed sockets while ResourceWarning is still ignored
    is_full = item.config.getoption("full_scale")
    if missed := [str(finding) for finding in _findings(item) if finding.fails(is_full)]:
        pytest.fail("\n".join(missed), pytrace=False)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    report = yield
    if item.config.getoption("record") and (report.when == "call" or not report.passed):
        result = {"test": item.nodeid, "outcome": report.outcome, "seconds": report.duration}
        result["findings"] = [asdict(finding) for finding in _findings(item)]
        item.config.stash.setdefault(_RESULTS, []).append(result)
    return report


def _tables(results: list[Any]) -> dict[str, str]:
    """Collect the tables of `Checks.table` by mark, each followed by its caption."""
    lines, captions = {}, {}
    for finding in (finding for result in results for finding in result["findings"]):
        if mark := finding["figures"].get("mark"):
            header, rule, *rows = finding["what"].strip().splitlines()
            lines.setdefault(mark, [header, rule]).extend(rows)
            captions[mark] = finding["figures"]["caption"]
    return {mark: "\n".join([*lines[mark], "", captions[mark]]) for mark in lines}


def pytest_terminal_summary(terminalreporter: Any, config: pytest.Config) -> None:
    if results := config.stash.get(_RESULTS, None):
        # Imported late, since the library's own tests must run without the benchmark package.
        from ztransport_bench import record

        command, path = ["pytest", *config.invocation_params.args], config.getoption("record")
        if sys.orig_argv[1:2] == ["-m"]:  # the command as typed, without absolute paths
            command = ["python", *sys.orig_argv[1:]]
        body = {"tests": results} | ({"tables": tables} if (tables := _tables(results)) else {})
        seed, steal = config.getoption("seed"), config.stash.get(_STEAL, None)
        record.write(path, record.create("stress", command, seed, body, steal))
        terminalreporter.write_line(f"The record is {path}.")


@pytest.fixture
def checks() -> Checks:
    return Checks()


@pytest.fixture(scope="session")
def scale(pytestconfig: pytest.Config) -> Scale:
    return Scale(pytestconfig.getoption("full_scale"))


@pytest.fixture(scope="session")
def seed(pytestconfig: pytest.Config) -> int:
    return pytestconfig.getoption("seed")


@pytest.fixture
def without_logging() -> Iterator[None]:
    """Turn logging off, so that warnings about provoked faults cost neither time nor memory."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture
def many_descriptors() -> Iterator[None]:
    """Raise the limit of open files to the hard limit, for this process and its new children."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
