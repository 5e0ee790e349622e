"""Renders the API reference: signatures, docstrings, and the tree of exceptions."""

import inspect
import re
from collections.abc import Iterator
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.ext.napoleon import Config, GoogleDocstring
from sphinx.util.docutils import SphinxDirective
from sphinx.util.typing import stringify_annotation

import ztransport
from ztransport import _errors
from ztransport._base import public


def _abbreviated(signature: str) -> str:
    """Name the aliases, which autodoc expands, and defaults that are functions."""
    for name in ("Metadata", "Payload"):
        expanded = stringify_annotation(getattr(ztransport, name), "smart")
        signature = signature.replace(expanded, name)
    signature = re.sub(r"<function [\w.]*<lambda>>", "...", signature)
    return re.sub(r"<(?:built-in function|class) '?(\w+)'?>", r"\1", signature)


def _is_generator(function: Any) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def _result(function: Any, annotation: str) -> str:
    """Correct a context manager's return type: autodoc shows its generator's."""
    if _is_generator(function) or not _is_generator(inspect.unwrap(function)):
        return annotation
    generator = r"^[~\w.]*?(Async)?(?:Iterator|Generator)\["
    return re.sub(generator, r"~contextlib.Abstract\1ContextManager[", annotation)


def _abbreviate_signature(*arguments: Any) -> tuple[str, str] | None:
    documented, _, parameters, result = arguments[-4:]
    if not parameters:
        return None
    return _abbreviated(parameters), _abbreviated(_result(documented, result or ""))


def _quote_code(_app: Sphinx, _what: str, name: str, *arguments: Any) -> None:
    """Convert the benchmark's docstrings, which mark code as Markdown does."""
    lines = arguments[-1]
    if name.startswith("ztransport_bench"):
        lines[:] = [re.sub("`+", "``", line) for line in lines]


def _convert_sections(_app: Sphinx, what: str, *arguments: Any) -> None:
    """Turn ``Args:``, ``Returns:`` and ``Raises:`` into field lists.

    The Napoleon extension would also convert attributes, and take any text before a
    colon in their first line for a type.
    """
    lines = arguments[-1]
    if what in ("function", "method"):
        lines[:] = GoogleDocstring(lines, Config(napoleon_use_rtype=False)).lines()


def _tree(error: type[BaseException], depth: int = 0) -> Iterator[str]:
    """Yield the items of a nested list of an exception and its public subclasses."""
    built_in = [
        base.__name__ for base in error.__bases__ if base.__module__ == "builtins"
    ]
    also = "".join(f" (``{name}``)" for name in built_in)
    yield f"{'  ' * depth}- `~ztransport.{error.__name__}`{also}\n"
    for subclass in sorted(
        error.__subclasses__(), key=lambda kind: kind.__name__.lower()
    ):
        if subclass.__name__ in ztransport.__all__:
            yield from _tree(subclass, depth + 1)


class ExceptionTree(SphinxDirective):
    """Inserts the hierarchy of the public exceptions."""

    def run(self) -> list[nodes.Node]:
        """Return the nested list."""
        return self.parse_text_to_nodes("\n".join(_tree(ztransport.Error)))


def setup(app: Sphinx) -> None:
    """Register the hooks and the directive."""
    # Autodoc reads the docstrings of attributes from the source of a class's module.
    for kind in vars(_errors).values():
        if isinstance(kind, type) and issubclass(kind, ztransport.Error):
            kind.__module__ = _errors.__name__
    for thing, module in public.DEFINED_IN.items():
        thing.__module__ = module
    public.public = lambda _: lambda thing: thing  # for the modules that load later
    app.connect("autodoc-process-signature", _abbreviate_signature)
    app.connect("autodoc-process-docstring", _convert_sections)
    app.connect("autodoc-process-docstring", _quote_code)
    app.add_directive("exception-tree", ExceptionTree)
