"""The files, functions and constants that the architecture page names exist.

The benchmark describes its own path in its package's docstring, which is checked too.
"""

import functools
import re

import pytest

import ztransport_bench
from tests.support import tree

PAGE = tree.text_of("docs/internals/architecture.md") + ztransport_bench.__doc__
NAMES = sorted(set(re.findall(r"`([^`\s]+)`", PAGE)))
STEPS = re.findall(r"^\| \d+ \|.*\| (.+) \| (.+) \|$", PAGE, re.MULTILINE)
STEPS += re.findall(r"^\d+\. (\S+) in (\S+):", PAGE, re.MULTILINE)


@functools.cache
def sources():
    names = (name for name in tree.tracked() if name.endswith((".rs", ".py", ".pyi")))
    return [tree.text_of(name) for name in names if re.match(r"rust/\w+/src/|python/", name)]


def has_member(text, name):
    """Whether a source file has the function, method or attribute, and the type that owns it."""
    *owners, member = re.split(r"::|\.", name)
    patterns = [rf"(fn|def) {member}\b|(self\.|    ){member}(: | = )"]
    patterns += [rf"(class|impl)\b.*\b{owner}\b" for owner in owners]
    return member in text and all(re.search(pattern, text) for pattern in patterns)


@pytest.mark.parametrize(("function", "file"), STEPS)
def test_each_step_names_a_function_of_its_file(function, file):
    path = file.strip("`")
    folder = "" if path.startswith(("python/", "rust/")) else "bench/ztransport_bench/"
    assert has_member(tree.text_of(folder + path), function.strip("`"))


def test_each_named_file_and_folder_exists():
    paths = [name for name in NAMES if re.search(r"/|\.(rs|py|toml)$", name)]
    tracked = "".join(f"/{name}/\n" for name in tree.tracked())
    missing = [path for path in paths if f"/{path.rstrip('/')}/" not in tracked]
    assert missing == ["zt/probe"]  # a subject


def test_each_named_method_exists():
    methods = {name for name in NAMES if re.fullmatch(r"[A-Z]\w+(::|\.)\w+", name)}
    methods -= {function.strip("`") for function, _ in STEPS}
    assert methods
    assert not [name for name in methods if not any(has_member(text, name) for text in sources())]


def test_each_named_constant_is_defined():
    constants = {name for name in NAMES if re.fullmatch(r"_?[A-Z]+(_[A-Z]+)+", name)}
    defined = re.findall(r"(?:const |\n)([A-Z_]+)(?::| =)", "".join(sources()))
    assert constants
    assert constants - set(defined) == set()
