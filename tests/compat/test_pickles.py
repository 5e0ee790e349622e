"""Exceptions that a release has pickled still load.

Each errors-VERSION.pickle maps the name of every exception class of that version to an instance.
"""

import io
import pickle
from pathlib import Path

import pytest

import ztransport as zt
from ztransport import _errors


class Unpickler(pickle.Unpickler):
    """Replaces the private classes of 0.15.0 and older, as the changelog's upgrade step does."""

    def find_class(self, module, name):
        successors = {"_MessageStalled": zt.ConnectionLost, "_MetadataTooLarge": zt.LimitExceeded}
        return successors.get(name) or super().find_class(module, name)


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0.dev0"])
def test_pickled_exceptions_load_with_their_class_and_fields(release):
    stored = Path(__file__).with_name(f"errors-{release}.pickle").read_bytes()
    assert b"ztransport._errors" in stored
    errors = Unpickler(io.BytesIO(stored)).load()
    assert len(errors) > 35
    assert (type(errors["Rejected"]), errors["Rejected"].code) == (zt.Rejected, 404)
    if stalled := errors.pop("_MessageStalled", None):
        assert (type(stalled), stalled.text) == (zt.ConnectionLost, "the text")
    for name, error in errors.items():
        assert type(error) is getattr(zt, name, getattr(_errors, name))
        assert (error.text, error.retry) == ("the text", "unknown")
        assert (error.peer, error.remedy) == ("b at 127.0.0.1:9000", "the remedy")
