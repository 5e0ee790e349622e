"""Links names to the API reference, as programs spell them.

Inline code in the manual that names a public object becomes a link, so the Markdown
needs no markup for it. Docstrings and annotations may name an object of another module
without its path.
"""

import functools
import re
from collections import defaultdict
from collections.abc import Iterable

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.environment import BuildEnvironment
from sphinx.util.nodes import make_refnode

PAGES = re.compile(r"index|install|(guide|reference)/(?!api/|benchmark).*")
"""The pages whose inline code is Python. Others name Rust types or protocol fields."""

NAME = re.compile(r"(?:await |raise )?(\w+(?:\.\w+)*)(?:\(.*\))?")

VARIABLES = re.compile(
    r"(cluster|error|group|message|node|peer|reply|stream|subscription)\."
)
"""The manual names these variables after their class."""


class Names:
    """The documented objects, by every unambiguous ending of their dotted names."""

    def __init__(self, documented: Iterable[str]) -> None:
        self._documented = set(documented)
        self._endings = defaultdict(list)
        for name in self._documented:
            parts = name.split(".")
            if "sync" not in parts[:-1]:
                for start in range(1, len(parts)):
                    self._endings[".".join(parts[start:])].append(name)

    def find(self, name: str, *, is_blocking: bool) -> str | None:
        """Return an object's full name. The package's names win over its modules'."""
        name = name.removeprefix("zt.")
        modules = (
            ("ztransport.sync.", "ztransport.") if is_blocking else ("ztransport.",)
        )
        for full in (name, *(module + name for module in modules)):
            if full in self._documented:
                return full
        if name.isalpha() and name.islower():  # such as `bytes`, which is also a field
            return None
        found = self._endings.get(name, ())
        return found[0] if len(found) == 1 else None


@functools.cache
def _names(env: BuildEnvironment) -> Names:
    objects = env.domains.python_domain.objects
    return Names(name for name, entry in objects.items() if not entry.aliased)


def _link(app: Sphinx, page: str, name: str, content: nodes.Node) -> nodes.reference:
    entry = app.env.domains.python_domain.objects[name]
    return make_refnode(app.builder, page, entry.docname, entry.node_id, content, name)


def _named_by(code: str, names: Names, *, is_blocking: bool) -> str | None:
    """Return the full name of the object that inline code clearly names, if any."""
    if (match := NAME.fullmatch(code)) is None:
        return None
    name = match[1].capitalize() if VARIABLES.match(match[1]) else match[1]
    first = name.partition(".")[0]
    # A lower-case word may be anything, and `grpc.server` is grpcio's.
    if not (
        first in ("zt", "ztransport", "pubsub") or "_" in first or first[0].isupper()
    ):
        return None
    return names.find(name, is_blocking=is_blocking)


def _may_link(literal: nodes.literal) -> bool:
    parent = literal.parent
    while parent is not None:
        if isinstance(parent, nodes.reference | nodes.title):
            return False
        parent = parent.parent
    return True


def _link_inline_code(app: Sphinx, document: nodes.document, page: str) -> None:
    """Turn inline code that names a public object into a link."""
    if not PAGES.fullmatch(page):
        return
    for literal in list(filter(_may_link, document.findall(nodes.literal))):
        name = _named_by(
            literal.astext(), _names(app.env), is_blocking=page == "guide/sync"
        )
        if name is not None:
            literal.replace_self(_link(app, page, name, literal.deepcopy()))


def _resolve(
    app: Sphinx, env: BuildEnvironment, node: addnodes.pending_xref, content: nodes.Node
) -> nodes.reference | None:
    """Resolve a reference that is not in the module or class of its docstring."""
    if node.get("refdomain") != "py":
        return None
    is_blocking = node.get("py:module") == "ztransport.sync"
    target = node["reftarget"]
    if target.endswith(("._Handler", ".Handling")):  # type variables with this bound
        target, content = "Handler", nodes.Text("Handler")
    name = _names(env).find(target, is_blocking=is_blocking)
    return (
        None
        if name is None
        else _link(app, node.get("refdoc", env.docname), name, content)
    )


def setup(app: Sphinx) -> None:
    """Register the transform and the resolver."""
    app.connect("doctree-resolved", _link_inline_code)
    app.connect("missing-reference", _resolve)
