"""Lets a page link to a Markdown file in `bench` that is not part of the site."""

import re

from sphinx.application import Sphinx

# MyST takes every Markdown file for a page, unless the link has the scheme `path:`.
OUTSIDE = re.compile(r"\]\((\.\./\.\./bench/\S+\.md)\)")


def _link_as_files(_app: Sphinx, _page: str, source: list[str]) -> None:
    source[0] = OUTSIDE.sub(r"](path:\1)", source[0])


def setup(app: Sphinx) -> None:
    """Register the rewriting of links."""
    app.connect("source-read", _link_as_files)
