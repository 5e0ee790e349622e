"""Code that readers may copy, in the examples and the manual, uses only the public API."""

import ast
import re
import textwrap

import pytest

from tests.support import tree

PYTHON_BLOCK = re.compile(r"^ *```python\b.*?\n(.*?)^ *```$", re.MULTILINE | re.DOTALL)


def offered_code():
    """Yield the file name and the text of each example, and of each Python block of a page."""
    for name in tree.tracked():
        if name.startswith("examples/") and name.endswith(".py"):
            yield name, tree.text_of(name)
        elif name.startswith(("docs/", "README")) and name.endswith(".md"):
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
