"""Adapts links that are written for a checkout to the site."""

import re
from pathlib import Path

from sphinx.application import Sphinx

INCLUDED = re.compile(r"\]\(((?:\.\./)*)\.\./(CHANGELOG|SECURITY)\.md")
"""A link to a file at the root, which a page of the site includes."""

OUTSIDE = re.compile(
    r"\]\(((?:\.\./)+(?:bench|examples|tests)/[^\s)]+\.md)(?:#[^\s)]+)?\)"
)
"""A link to a Markdown file that is not part of the site."""

ANCHORED = re.compile(r"\]\(([\w./-]+)\.md(#[^\s)]+)\)")


def _link_to_html(link: re.Match[str], folder: Path) -> str:
    """Link to a generated page's HTML, because MyST knows no anchors of such a page."""
    if (folder / f"{link[1]}.rst").exists():
        return f"]({link[1]}.html{link[2]}){{.external}}"
    return link[0]


def _adapt_links(app: Sphinx, page: str, source: list[str]) -> None:
    folder = (app.srcdir / page).parent
    text = INCLUDED.sub(lambda link: f"]({link[1]}{link[2].lower()}.md", source[0])
    text = ANCHORED.sub(lambda link: _link_to_html(link, folder), text)
    # MyST takes every Markdown file for a page, unless the link has the scheme `path:`.
    source[0] = OUTSIDE.sub(r"](path:\1)", text)


def setup(app: Sphinx) -> None:
    """Register the rewriting of links."""
    app.connect("source-read", _adapt_links)
