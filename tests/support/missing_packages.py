"""A pytest plugin that fails a test which `pytest.importorskip` would skip.

Each target of `make` installs the packages of its tests, so such a skip means that a lock file
lacks one. Only a free-threaded Python, for which some have no wheel, runs without this plugin.
"""

import pytest

SKIPPED = "could not import"
REMEDY = "add its package to requirements/test.in for a quick test, or else to dev.in; `make lock`"


def failed_if_missing(report):
    if report.skipped and SKIPPED in str(report.longrepr):
        report.outcome, report.longrepr = "failed", f"{report.longrepr[-1]}: {REMEDY}"
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report():
    return failed_if_missing((yield))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    return failed_if_missing((yield))
