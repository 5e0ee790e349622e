"""Exceptions and settings that a release has pickled still load.

Each errors-VERSION.pickle maps the name of every exception class of that version to an instance.
"""

import pickle
import pickletools
from pathlib import Path

import pytest

import ztransport as zt
from ztransport import _errors


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0.dev0"])
def test_pickled_exceptions_load_with_their_class_and_fields(release):
    stored = Path(__file__).with_name(f"errors-{release}.pickle").read_bytes()
    assert b"ztransport._errors" in stored
    errors = pickle.loads(stored)
    assert len(errors) > 35
    assert (type(errors["Rejected"]), errors["Rejected"].code) == (zt.Rejected, 404)
    for name, error in errors.items():
        assert type(error) is getattr(zt, name, getattr(_errors, name))
        assert (error.text, error.retry) == ("the text", "unknown")
        assert (error.peer, error.remedy) == ("b at 127.0.0.1:9000", "the remedy")


def test_a_pickled_tls_config_names_only_the_modules_that_it_named_in_0_16_0():
    pickled = pickle.dumps(zt.TLSConfig(trust=("ca.pem",)), protocol=0)
    names = {argument for code, argument, _ in pickletools.genops(pickled) if code.name == "GLOBAL"}
    own = {name for name in names if name.startswith("ztransport")}
    assert own == {"ztransport TLSConfig", "ztransport._security Unstated"}
