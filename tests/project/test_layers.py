"""The modules form layers.

Cargo forbids cycles between crates, but not between modules. import-linter's contracts leave out
imports for annotations, and those between a package and its own modules.
"""

import ast
import graphlib
import re

import pytest

from tests.support import tree

CRATES = ("py", "tls", "grpc", "load", "gossip", "sim")
"""The crates whose nested modules are checked for import cycles, not only top-level ones."""


def imports(crate, depth):
    """Map each module of a crate, down to `depth` levels, to those that it imports by `crate::`."""
    sources = {}
    for path in (folder := tree.ROOT / "rust" / crate / "src").rglob("*.rs"):
        parts = [part for part in path.relative_to(folder).with_suffix("").parts if part != "mod"]
        code = re.sub("//.*", "", path.read_text().partition("#[cfg(test)]")[0])
        sources.setdefault(tuple(parts[:depth]), []).append(code)
    graph = {}
    for module, texts in sources.items():
        graph[module] = set()
        for path, group in re.findall(r"crate::((?:\w+::)*)(\w+|\{[^;]*)", "".join(texts)):
            for name in re.findall(r"\w+(?:::\w+)*", group):
                named = tuple((path + name).split("::"))
                graph[module].add(max((m for m in sources if named[: len(m)] == m), default=module))
        graph[module].discard(module)
    return graph


@pytest.mark.parametrize(
    ("crate", "depth"), [("engine", 1), ("py", 1), *((crate, 9) for crate in CRATES)]
)
def test_rust_modules_have_no_import_cycle(crate, depth):
    graph = imports(crate, depth)
    assert any(graph.values())
    graphlib.TopologicalSorter(graph).prepare()


TLS_LAYERS = (
    "filter", "material", "verify", "crl", "anchors", "keys", "files policy session", "x509",
    "config", "error",
)  # fmt: skip


def test_the_modules_of_the_tls_crate_import_only_lower_layers():
    depth = {name: number for number, layer in enumerate(TLS_LAYERS) for name in layer.split()}
    graph = imports("tls", 1)
    del graph["lib",]
    assert {name for (name,) in graph} == set(depth)
    assert not [(a, b) for (a,), used in graph.items() for (b,) in used if depth[a] >= depth[b]]


def python_imports(folder):
    """Map each module of a folder's package to those that it imports, anywhere in its source."""
    paths = {
        ".".join(path.relative_to(folder).with_suffix("").parts).removesuffix(".__init__"): path
        for path in folder.glob("ztransport*/**/*.py")
    }
    modules, graph = {*paths, "ztransport._ztransport"}, {module: set() for module in paths}
    for module, path in paths.items():
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.Import):
                graph[module] |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                names = (f"{node.module}.{alias.name}" for alias in node.names)
                graph[module] |= {name if name in modules else node.module for name in names}
    return graph


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["python", "bench"])
def test_python_modules_have_no_import_cycle_even_for_annotations(folder):
    graph = python_imports(tree.ROOT / folder)
    assert any(graph.values())
    graphlib.TopologicalSorter(graph).prepare()


def test_the_architectures_tree_names_every_entry_at_the_top_of_the_package():
    page = (tree.ROOT / "docs/internals/architecture.md").read_text()
    drawn = page.partition("python/ztransport/\n")[2].partition("\nrust/\n")[0]
    named = set(re.findall(r"\w+(?:/|\.pyi?\b)", drawn))
    package = tree.ROOT / "python/ztransport"
    folders = {f"{path.parent.name}/" for path in package.glob("*/__init__.py")}
    modules = {path.name for path in package.glob("*.py*") if not path.name.startswith("__")}
    assert named == folders | modules
