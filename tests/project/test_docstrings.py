"""Each public attribute has the same docstring in ``help()``, the type stub and the docs site.

The site is built from the stub in place of the Rust extension (docs/conf.py), so comparing the stub
with the extension covers all three.
"""

import ast
import functools
import importlib
import inspect
import itertools
import os
import re
import subprocess
import sys

import pytest

import ztransport
import ztransport.sync
from tests.support import tree
from ztransport import _ztransport
from ztransport._base.public import DEFINED_IN

PUBLIC_MODULES = ["", ".sync", ".broker", ".certs", ".gateway", ".gossip", ".statistics", ".topics"]

RUSTDOC_MARKUP = re.compile(r"^\s*# \w|\[`|```", re.MULTILINE)

ASYNC_TERMS = re.compile(r"cancel|await|async|task|event loop|trio", re.IGNORECASE)
"""Words that make a docstring specific to the async API, so the blocking API needs its own."""

DIFFERENT_IN_SYNC = {"Node.handle_prefix", "Node.peers_changed", "Group.peers_changed"}
"""Attributes that behave differently in the blocking API, beyond blocking instead of awaiting."""


def public_classes():
    """Yield the documented classes with their dotted names."""
    for suffix in PUBLIC_MODULES:
        module = importlib.import_module(f"ztransport{suffix}")
        defined = [
            name
            for name, value in vars(module).items()
            if getattr(value, "__module__", None) == module.__name__ and not name.startswith("_")
        ]
        for name in getattr(module, "__all__", defined):
            cls = getattr(module, name)
            if inspect.isclass(cls) and own_bases(cls):  # `Payload` is a standard class's alias.
                yield f"{module.__name__}.{name}", cls


def own_bases(cls):
    """Return a class and those of its bases that this package defines."""
    return [base for base in cls.__mro__ if base.__module__.partition(".")[0] == "ztransport"]


PUBLIC_CLASSES = dict(public_classes())


def runtime_docstrings(cls):
    """Return what ``help()`` shows for each public method and property of a class."""
    return {
        name: inspect.getdoc(getattr(cls, name)) or ""
        for base in own_bases(cls)
        for name, value in vars(base).items()
        if not name.startswith("_")
        and (inspect.isroutine(value) or isinstance(value, property) or is_native_getter(value))
    }


def is_native_getter(value):
    is_descriptor = inspect.isgetsetdescriptor(value) or inspect.ismemberdescriptor(value)
    return is_descriptor and value.__objclass__.__module__ == _ztransport.__name__


@functools.cache
def class_definitions(module_name):
    source = ast.parse(inspect.getsource(sys.modules[module_name]))
    return {node.name: node for node in source.body if isinstance(node, ast.ClassDef)}


def fields_of(cls):
    """Yield the public data attributes of a class, and whether a docstring follows each.

    Python keeps no docstring for these at run time; the site and editors read it from the source.
    """
    module = "ztransport._errors" if cls.__module__ == "ztransport" else cls.__module__
    module = DEFINED_IN.get(cls, module)
    body = class_definitions(module)[cls.__name__].body
    constructors = [node.body for node in body if getattr(node, "name", None) == "__init__"]
    for block in (body, *constructors):
        for node, following in itertools.pairwise([*block, None]):
            if isinstance(node, ast.Assign | ast.AnnAssign):
                target = ast.unparse(node.targets[0] if hasattr(node, "targets") else node.target)
                prefix = "" if block is body else "self."
                if found := re.fullmatch(rf"{prefix}([a-z]\w*)", target):
                    is_string = isinstance(following, ast.Expr) and isinstance(
                        following.value, ast.Constant
                    )
                    yield found[1], is_string


def stub_docstrings():
    """Yield the dotted name and docstring of each documented item in the extension's stub."""
    for node in ast.parse(tree.text_of("python/ztransport/_ztransport.pyi")).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef) and not node.name.startswith("_"):
            yield node.name, ast.get_docstring(node)
            for member in node.body:
                if isinstance(member, ast.FunctionDef) and not member.name.startswith("_"):
                    yield f"{node.name}.{member.name}", ast.get_docstring(member)


def first_sentence(docstring):
    return re.split(r"\.(?:\s|$)", docstring, maxsplit=1)[0]


def test_rust_extension_has_the_same_docstrings_as_its_type_stub():
    in_stub = dict(stub_docstrings())
    assert in_stub["Message.payload"]
    at_runtime = {
        name: inspect.getdoc(functools.reduce(getattr, name.split("."), _ztransport)) or None
        for name in in_stub
    }
    assert at_runtime == in_stub


@pytest.mark.parametrize("name", PUBLIC_CLASSES)
def test_help_documents_every_method_and_property_without_rustdoc_markup(name):
    cls = PUBLIC_CLASSES[name]
    docstrings = {name: cls.__doc__, **runtime_docstrings(cls)}
    assert [attribute for attribute, text in docstrings.items() if not text] == []
    assert [text for text in docstrings.values() if RUSTDOC_MARKUP.search(text)] == []


@pytest.mark.parametrize("name", PUBLIC_CLASSES)
def test_every_public_field_has_a_docstring_in_the_source(name):
    cls = PUBLIC_CLASSES[name]
    in_python = [base for base in own_bases(cls) if base.__module__ != _ztransport.__name__]
    fields = [field for base in in_python for field in fields_of(base)]
    undocumented = {field for field, _ in fields} - {field for field, has_one in fields if has_one}
    assert undocumented == set()


@pytest.mark.parametrize(
    "name",
    [
        "Cluster",
        "Group",
        "KeyRotation",
        "Message",
        "Node",
        "Peer",
        "Reply",
        "Stream",
        "Subscription",
    ],
)
def test_blocking_api_has_the_docstrings_of_the_async_api(name):
    """If the async docstring mentions async concepts, only the first sentences must be equal."""
    originals = runtime_docstrings(getattr(ztransport, name))
    blocking = runtime_docstrings(getattr(ztransport.sync, name))
    actual, expected = {}, {}
    for attribute in originals.keys() & blocking.keys():
        if f"{name}.{attribute}" not in DIFFERENT_IN_SYNC:
            original, text = originals[attribute], blocking[attribute]
            if ASYNC_TERMS.search(original):
                original, text = first_sentence(original), first_sentence(text)
            if not ASYNC_TERMS.search(original):
                expected[attribute], actual[attribute] = original, text
    assert expected
    assert actual == expected


@pytest.mark.slow
def test_no_signature_shows_the_environment():
    program = """
import pydoc
from tests.support import public_api
for module in public_api.MODULES:
    for name, value in public_api.exported(module):
        assert "made-up-secret" not in pydoc.render_doc(value), name
"""
    environment = {**os.environ, "TOKEN": "made-up-secret"}
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=environment, cwd=tree.ROOT, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()
