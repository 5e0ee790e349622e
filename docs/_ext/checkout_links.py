"""Adapts links that are written for a checkout to the site."""

import re

from sphinx.application import Sphinx

INCLUDED = re.compile(r"\]\(((?:\.\./)*)\.\./(CHANGELOG|SECURITY)\.md")
"""A link to a file at the root, which a page of the site includes."""

OUTSIDE = re.compile(r"\]\(((?:\.\./)+(?:bench|examples)/[^\s)]+\.md)\)")
"""A link to a Markdown file that is not part of the site."""


def _adapt_links(_app: Sphinx, _page: str, source: list[str]) -> None:
    text = INCLUDED.sub(lambda link: f"]({link[1]}{link[2].lower()}.md", source[0])
    # MyST takes every Markdown file for a page, unless the link has the scheme `path:`.
    source[0] = OUTSIDE.sub(r"](path:\1)", text)


def setup(app: Sphinx) -> None:
    """Register the rewriting of links."""
    app.connect("source-read", _adapt_links)
