"""Divides the work of a costly test between `.ci/run` and the longer runs."""

from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class Scale:
    """The fixture `scale`. Called with two values, it returns the one for this run."""

    is_full: bool

    def __call__(self, small, full):
        return full if self.is_full else small


def parts(values, *, in_ci):
    """Return a case for each value, by its name. All but those `in_ci` run only at full scale."""
    named = {getattr(value, "__name__", value): value for value in values}
    assert named.keys() >= set(in_ci)
    cases = []
    for name, value in named.items():
        marks = [pytest.mark.part(name)]
        if name not in in_ci:
            marks.append(pytest.mark.stress)
        cases.append(pytest.param(value, id=name, marks=marks))
    return cases


def case(*values, name, is_nightly):
    return pytest.param(*values, id=name, marks=[pytest.mark.nightly] if is_nightly else [])
