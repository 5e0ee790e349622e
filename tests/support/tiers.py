"""Divides the cases of a costly test between its own tier and `make test-nightly`."""

import pytest


def case(*values, name, is_nightly):
    return pytest.param(*values, id=name, marks=[pytest.mark.nightly] if is_nightly else [])
