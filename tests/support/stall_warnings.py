"""A pytest plugin that drops the warnings of slow handlers and of a blocked event loop.

Both go by real time, so a busy machine adds them to any log that a test compares. A test of these
warnings has the marker `stall_warnings`.
"""

import logging

import pytest

from tests.support.stress import needs_idle_machine
from ztransport._base.log import BLOCKED, SLOW


def _is_kept(record):
    return not str(record.msg).startswith((BLOCKED, SLOW))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    logger = logging.getLogger("ztransport")
    if not (item.get_closest_marker("stall_warnings") or needs_idle_machine(item)):
        logger.addFilter(_is_kept)
    try:
        return (yield)
    finally:
        logger.removeFilter(_is_kept)
