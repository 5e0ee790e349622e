"""Profiles name the functions that explain a rise in CPU time, and none when they do not."""

import random

import pytest

from ztransport_bench.changes import cpu_causes
from ztransport_bench.changes.profile_growth import find_grown_functions
from ztransport_bench.host.profiler import Owner

OLD = {"handle": 5, "parse": 20, "sign": 75}


def named(changes, rise_us, seed, count=30):
    """Each round has a million messages. The machine's speed varies by 20 % between windows."""
    noise = random.Random(seed)

    def window(functions):
        speed = noise.lognormvariate(0, 0.2)
        return {name: us * speed for name, us in functions.items()}

    rounds = [(window(OLD | changes), window(OLD)) for _ in range(count)]
    return find_grown_functions(rounds, count * 1e6, 200, 200 + rise_us)


@pytest.mark.parametrize(
    ("changes", "rise_us", "names"),
    [
        pytest.param({"parse": 40}, 20, ["parse"], id="dearer"),
        pytest.param({"parse": 50, "audit": 50}, 80, ["audit", "parse"], id="two"),
        pytest.param({"parse": 0, "decode": 60}, 40, ["decode"], id="renamed and dearer"),
        pytest.param({}, 20, [], id="equal"),
        pytest.param({"sign": 0, "seal": 75}, 20, [], id="only renamed"),
        pytest.param({"handle": 15}, 200, [], id="mostly in another process"),
        pytest.param({"handle": 8}, 0, [], id="a wait"),
    ],
)
def test_a_function_is_named_only_if_it_explains_the_rise(changes, rise_us, names):
    assert [named(changes, rise_us, seed) for seed in range(20)] == [names] * 20


def test_at_most_three_functions_are_named_and_none_from_few_rounds():
    changes = {"a": 50, "b": 60, "c": 70, "d": 80}
    assert named(changes, 100, seed=0) == ["d", "c", "b"]
    assert named(changes, 100, seed=0, count=5) == []


def in_library(library, inner, caller="api:check"):
    return str(Owner(caller, library, inner, "schema:validate"))


WALK = in_library("schema", "schema:walk")
MATCH = in_library("schema", "schema:match")
MOVED = in_library("schema", "schema.core:walk")
FOR_AUDIT = in_library("schema", "schema:match", "api:audit")
INDIRECT = in_library("refs", "refs:resolve")


@pytest.mark.parametrize(
    ("changes", "calls", "owners"),
    [
        pytest.param({MATCH: 50}, 1, [MATCH], id="dearer"),
        pytest.param({MATCH: 15, FOR_AUDIT: 40}, 1, [FOR_AUDIT], id="for another caller"),
        pytest.param({WALK: 0, MOVED: 60, MATCH: 50}, 1, [MATCH], id="beside a moved function"),
        pytest.param({INDIRECT: 40}, 1, [INDIRECT], id="indirect"),
        pytest.param({"api:check": 90}, 1, [], id="own code"),
        pytest.param({"api:check": 10, MATCH: 50}, 1, [], id="work moved into it"),
        pytest.param({"": 10, MATCH: 50}, 1, [], id="work moved from the rest of the server"),
        pytest.param({WALK: 120, MATCH: 20}, 2, [], id="called twice"),
        pytest.param({WALK: 120, MATCH: 60}, 2, [MATCH], id="called twice and dearer"),
    ],
)
def test_a_library_is_named_only_if_it_got_dearer_itself(changes, calls, owners):
    old = {"": 50, "api:check": 50, WALK: 60, MATCH: 10}
    entries = [{"schema:validate": calls}, {"schema:validate": 1}]
    rounds = cpu_causes.at_equal_use([(old | changes, old)] * 6, entries)
    assert [*map(str, cpu_causes.grown_libraries(rounds, 6e6, 200, 240))] == owners
