"""Builds the site's sidebar from the index's links, so that pages are listed once."""

import re

from sphinx.application import Sphinx

SECTION = re.compile(r"^## (.+)\n((?:(?!## ).*\n)*)", re.MULTILINE)

PAGE = re.compile(r"\]\((?!reference/api/)(\w[\w/-]*)\.md\)")
"""A link to a page. The API reference lists its own pages."""


def _add_toctrees(_app: Sphinx, page: str, source: list[str]) -> None:
    if page != "index":
        return
    toctrees = []
    for title, text in SECTION.findall(source[0]):
        pages = "\n".join(PAGE.findall(text))
        toctrees.append(f"```{{toctree}}\n:caption: {title}\n:hidden:\n\n{pages}\n```")
    source[0] = "\n\n".join([source[0], *toctrees])


def setup(app: Sphinx) -> None:
    """Register the transform, which must see the links that `checkout_links` adapts."""
    app.connect("source-read", _add_toctrees, priority=600)
