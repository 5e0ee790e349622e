"""Reduces each docstring of the blocking API to what its async counterpart lacks.

The docstrings themselves stay whole, because editors and `help` show them alone.
"""

import functools
import inspect
import re
from collections.abc import Iterator
from typing import Any

from sphinx.application import Sphinx

import ztransport

PREFIX = "ztransport.sync."
LISTS = ("Args:", "Raises:")


def _counterpart(name: str) -> tuple[str, str] | None:
    """Return the name and the docstring of the async object with the same job."""
    for candidate in (name, re.sub(r"\.close$", ".aclose", name)):
        try:
            found = functools.reduce(getattr, candidate.split("."), ztransport)
        except AttributeError:
            continue
        return f"ztransport.{candidate}", inspect.getdoc(found) or ""
    return None


def _comparable(text: str) -> str:
    """Return a text without its line breaks, and without the words of async code."""
    return re.sub(r"\b(async|await) ", "", " ".join(text.split())).replace("An ", "A ")


def _is_new(text: str, known: str) -> bool:
    sentences = re.split(r"(?<=\.) ", _comparable(text))
    return any(sentence not in known for sentence in sentences)


def _new_blocks(docstring: str, known: str) -> Iterator[str]:
    """Yield the paragraphs with a new sentence, and lists with only such entries."""
    for block in re.split(r"\n\n(?=\S)", docstring.strip()):
        title, _, body = block.partition("\n")
        if title in LISTS:
            entries = re.split(r"\n(?=    \S)", body)
            if new := [entry for entry in entries if _is_new(entry, known)]:
                yield "\n".join([title, *new])
        elif _is_new(block, known):
            yield block


def _keep_differences(_app: Sphinx, _what: str, name: str, *arguments: Any) -> None:
    lines = arguments[-1]
    found = _counterpart(name.removeprefix(PREFIX)) if name.startswith(PREFIX) else None
    if found is None:
        return
    other, docstring = found
    blocks = list(_new_blocks("\n".join(lines), _comparable(docstring)))
    lead = f"Like `{other}`." + (" In blocking code:" if blocks else "")
    lines[:] = [*"\n\n".join([lead, *blocks]).splitlines(), ""]


def setup(app: Sphinx) -> None:
    """Register the hook, ahead of the one that converts a docstring's sections."""
    app.connect("autodoc-process-docstring", _keep_differences, priority=400)
