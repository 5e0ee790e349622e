"""A pytest plugin that skips tests needing grpcio on free-threaded Python, where it has no wheel.

A module that imports grpcio is skipped whole. So a module that mostly tests something else should
import it inside the test that needs it. On any other Python, a missing grpcio is a failure.
"""

import re
from importlib.util import find_spec

import pytest

from tests.support.threads import IS_FREE_THREADED

APPLIES = IS_FREE_THREADED and find_spec("grpc") is None
MISSING = re.compile(r"No module named \\?'grpc")
REASON = "needs grpcio, which `make test GRPCIO=yes` compiles for this Python"


def skipped_if_missing(report):
    if report.failed and MISSING.search(str(report.longrepr)):
        report.outcome, report.longrepr = "skipped", (report.nodeid.partition("::")[0], 0, REASON)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return skipped_if_missing((yield))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return skipped_if_missing((yield))
