"""Divides the work of a costly test between `.ci/run` and `make stress`."""

from dataclasses import dataclass

import pytest


@dataclass(frozen=True)
class Scale:
    """The fixture `scale`. Called with two values, it returns the one for this run."""

    is_full: bool

    def __call__(self, small, full):
        return full if self.is_full else small


def parts(values):
    """Return a case for each value, which `--only` selects by the value's name."""
    cases = []
    for value in values:
        name = getattr(value, "__name__", value)
        cases.append(pytest.param(value, id=name, marks=pytest.mark.part(name)))
    return cases
