"""The table of timeouts in docs/guide/requests.md matches the code."""

import inspect
import math
import pkgutil
import re

import pytest

import ztransport as zt
from tests.support import tree

SECTION = tree.text_of("docs/guide/requests.md").partition("## Timeouts")[2].partition("\n## ")[0]
ROW = re.compile(r"^\| (`.+?) \| (.+?) \| (.+?) \|", re.MULTILINE)
DOCUMENTED = {
    (name, argument): default
    for names, arguments, default in ROW.findall(SECTION)
    for name in re.findall(r"`(.+?)`", names)
    for argument in re.findall(r"`(.+?)`", arguments)
}


def parameters(name):
    found = pkgutil.resolve_name(f"ztransport.{name.removeprefix('ztransport.')}")
    return inspect.signature(found).parameters


def default_of(name, argument):
    value = parameters(name)[argument].default
    if value in {None, math.inf}:
        return "none"
    return f"{value / 1000 if argument.endswith('_ms') else value:g} s"


@pytest.mark.default_timeouts
def test_each_documented_timeout_has_the_default_of_the_code():
    assert {key: default_of(*key) for key in DOCUMENTED} == DOCUMENTED


def test_every_timeout_of_a_peer_a_stream_and_a_group_is_documented():
    calls = {
        f"{kind.__name__}.{name}"
        for kind in (zt.Peer, zt.Stream, zt.Group)
        for name, _ in inspect.getmembers(kind, inspect.isfunction)
        if not name.startswith("_")
    }
    timed = {name for name in calls if "timeout" in parameters(name)}
    assert timed == {name for name, _ in DOCUMENTED} & calls


def test_the_calls_that_are_said_to_take_no_timeout_take_none():
    (sentence,) = re.findall(r"^.* take no timeout", SECTION, re.MULTILINE)
    assert not [name for name in re.findall(r"`(.+?)`", sentence) if "timeout" in parameters(name)]
