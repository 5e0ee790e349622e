"""A pytest plugin that raises the default timeout of requests, which a busy machine can exceed.

A test of that default has the marker `default_timeouts`. For any other, a request that is never
answered is a hang, which its watchdog reports, and not an error that it might accept.

A call that stalls until some timer fires can then pass, so a daily workflow also runs the quick
tests without this plugin: `-p no:tests.support.timeouts`.
"""

import inspect

import pytest

import ztransport as zt
import ztransport.sync
from tests.support.stress import needs_idle_machine
from tests.support.waiting import HANG_SECONDS
from ztransport.config import REQUEST_TIMEOUT_SECONDS

DEFAULTS = [
    function.__kwdefaults__
    for owner in (zt.Peer, zt.Group, zt.sync.Peer, zt.sync.Group)
    for _, function in inspect.getmembers(owner, inspect.isfunction)
    if (function.__kwdefaults__ or {}).get("timeout") is REQUEST_TIMEOUT_SECONDS
]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    if item.get_closest_marker("default_timeouts") or needs_idle_machine(item):
        return (yield)
    with pytest.MonkeyPatch.context() as patch:
        for defaults in DEFAULTS:
            patch.setitem(defaults, "timeout", 2.0 * HANG_SECONDS)
        # A subscription whose start takes longer than this reports a gap.
        patch.setattr("ztransport.pubsub._source._PROMPT_SECONDS", 2.0 * HANG_SECONDS)
        return (yield)
