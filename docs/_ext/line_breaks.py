"""Keeps a figure in a table on one line with its unit, and an interval in one piece."""

import re

from docutils import nodes
from sphinx.application import Sphinx

FIGURE = re.compile(
    r"[(\[][-+]?\d[^()\[\]]{0,20}[)\]]"  # an interval
    r"|\d (?:%|(?:[kMG]|[nµm]?s|(?:[KMG]i?)?B)\b)(?: ±)?"
)


def _join_figures(_app: Sphinx, document: nodes.document) -> None:
    for cell in document.findall(nodes.entry):
        for text in list(cell.findall(nodes.Text)):
            joined = FIGURE.sub(lambda found: found[0].replace(" ", "\xa0"), text)
            if joined != text and not isinstance(text.parent, nodes.literal):
                text.parent.replace(text, nodes.Text(joined))


def setup(app: Sphinx) -> None:
    """Register the transform."""
    app.connect("doctree-read", _join_figures)
