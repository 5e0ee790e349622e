"""Public classes and functions report a module that programs may import."""

import importlib
import inspect
import pickle
import typing
from pathlib import Path

import pydantic
import pytest

import ztransport as zt
from tests.support import public_api
from ztransport import _ztransport
from ztransport.edge import Caller


@pytest.mark.parametrize("name", [one for one in public_api.MODULES if "bench" not in one])
def test_exported_classes_and_functions_report_a_public_module_that_has_them(name):
    module = importlib.import_module(name)
    for exported in getattr(module, "__all__", ()):
        thing = getattr(module, exported)
        is_own = public_api.is_ours(thing) and getattr(thing, "__name__", "") == exported
        if is_own and thing.__module__ != _ztransport.__name__:
            assert "._" not in thing.__module__, exported
            assert pickle.loads(pickle.dumps(thing)) is thing
            typing.get_type_hints(thing)


def test_a_pickle_names_no_private_module():
    caller = Caller("ada", "user", "password")
    assert b"ztransport.edge._" not in pickle.dumps(caller)
    assert pickle.loads(pickle.dumps(caller)) == caller


def test_other_libraries_resolve_the_fields_of_a_public_dataclass():
    fields = {"name": "ada", "kind": "user", "proof": "password"}
    assert pydantic.TypeAdapter(Caller).validate_python(fields) == Caller(**fields)


@pytest.mark.parametrize("function", [zt.open_node, zt.Node.handle])
def test_functions_and_methods_keep_their_source(function):
    assert f"def {function.__name__}(" in inspect.getsource(function)
    assert Path(inspect.getsourcefile(inspect.unwrap(function))).name == "node.py"
