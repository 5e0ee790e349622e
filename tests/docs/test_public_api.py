"""Code that readers may copy, in the examples and the manual, uses only the public API."""

import ast
import re
import textwrap

import pytest

from tests.support import reference, tree
from ztransport import _shared
from ztransport.grpc import Status

PYTHON_BLOCK = re.compile(r"^ *```python\b.*?\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)
INLINE_NAME = re.compile(r"`(?:await |raise )?((?:zt|ztransport|ztransport_bench)(?:\.\w+)+)")
LOGGERS = {"ztransport.connections", "ztransport.members"}


def is_generated(page):
    """Whether a page is written from docstrings, whose examples have their own tests."""
    return tree.text_of(page).startswith("<!-- Generated")


def offered_code():
    """Yield the file name and the text of each example, and of each Python block of a page."""
    for name in tree.tracked():
        if name.startswith("examples/") and name.endswith(".py"):
            yield name, tree.text_of(name)
        elif name.startswith(("docs/", "README")) and name.endswith(".md"):
            if is_generated(name):
                continue
            for block in PYTHON_BLOCK.findall(tree.text_of(name)):
                yield name, textwrap.dedent(block)


def private_names(code):
    """Return the private names that code imports, or reads from an object other than `self`."""
    names = []
    for node in ast.walk(ast.parse(code)):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") not in {"self", "cls"}:
            names.append(node.attr)
        elif isinstance(node, ast.ImportFrom):
            names += (node.module or "").split(".")
        elif isinstance(node, ast.alias):
            names += node.name.split(".")
    return [name for name in names if name.startswith("_") and not name.endswith("__")]


@pytest.mark.parametrize(
    "code",
    ["node._x", "self.node._x()", "import zt._x", "from zt._x import y", "from zt import _x as y"],
)
def test_every_use_of_a_private_name_is_found(code):
    assert private_names(code) == ["_x"]


def test_the_examples_and_the_manual_use_no_private_name():
    offered = list(offered_code())
    assert {"README.md", "examples/work_queue.py"} <= {name for name, _ in offered}
    assert [(name, found) for name, code in offered if (found := private_names(code))] == []


def used_names(code):
    """Return the full names of what code imports from our packages, and of their attributes."""
    nodes = list(ast.walk(ast.parse(code)))
    imported, names = {"zt": "ztransport"}, set()  # Fragments of the manual assume `zt`.
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            imported |= {one.asname or one.name: f"{node.module}.{one.name}" for one in node.names}
        elif isinstance(node, ast.Import):
            imported |= {one.asname or one.name: one.name for one in node.names}
    for node in nodes:
        if isinstance(node, ast.Attribute) and (owner := imported.get(ast.unparse(node.value))):
            names.add(f"{owner}.{node.attr}")
    return {name for name in {*names, *imported.values()} if name.startswith("ztransport")}


def offered_names():
    """Yield the file and the full name of each object that code or the text of a guide names."""
    for file, code in offered_code():
        yield from ((file, name) for name in used_names(code))
    for file, text in tree.texts(".md").items():
        if file.startswith(("README", "docs/guide/", "docs/reference/", "docs/index")):
            if is_generated(file):
                continue
            names = {re.sub("^zt[.]", "ztransport.", name) for name in INLINE_NAME.findall(text)}
            yield from ((file, name) for name in names - LOGGERS)


def test_imports_and_their_attributes_are_found_under_their_full_names():
    code = "import os, ztransport.a as a; from ztransport.b import c as d; a.e; d.f(); zt.g; os.h"
    names = {name.removeprefix("ztransport") for name in used_names(code)}
    assert names == {"", ".a", ".a.e", ".b.c", ".b.c.f", ".g"}


@pytest.mark.slow
def test_the_api_reference_has_every_name_that_the_examples_and_the_manual_offer():
    public = {*reference.documented(), "ztransport.timeout"}  # `zt` may be the blocking API.
    # The reference gives these by a rule, instead of listing them.
    public |= {f"ztransport.sync.{name}" for name in _shared.__all__}
    public |= {f"ztransport.grpc.Status.{status.name}" for status in Status}
    public |= {name.rpartition(".")[0] for name in public}  # the modules of documented names
    offered = set(offered_names())
    assert ("examples/job_broker.py", "ztransport.edge.zeebe.parsed") in offered
    assert sorted((file, name) for file, name in offered if name not in public) == []
