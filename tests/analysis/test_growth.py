"""Profiles name the functions that explain a rise in CPU time, and none when they do not."""

import random

import pytest

from ztransport_bench.analysis._growth import grown

OLD = {"handle": 5, "parse": 20, "sign": 75}


def named(changes, rise_us, seed, count=30):
    """Each round has a million messages. The machine's speed varies by 20 % between windows."""
    noise = random.Random(seed)

    def window(functions):
        speed = noise.lognormvariate(0, 0.2)
        return {name: us * speed for name, us in functions.items()}

    rounds = [(window(OLD | changes), window(OLD)) for _ in range(count)]
    return grown(rounds, count * 1e6, 200, 200 + rise_us)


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
